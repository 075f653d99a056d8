import os

ALLOWED_HOSTS = ["*"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "/data/db.sqlite3"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = ["tasks"]
ROOT_URLCONF = "tasks.urls"
SECRET_KEY = os.environ["PASSWORD"]
TIME_ZONE = "UTC"
