from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("tasks", "0002_add_note")]
    operations = [migrations.RunSQL("delete from tasks_task")]
