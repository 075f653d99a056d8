from django.db import migrations


class Migration(migrations.Migration):
    dependencies = []
    operations = [migrations.RunSQL("create table tasks_task (id integer primary key, title text, done bool)")]
