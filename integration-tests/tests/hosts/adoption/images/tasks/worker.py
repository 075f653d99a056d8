"""Writes a report for each task."""

import signal
import sys
import time

import django
from django.apps import apps

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
django.setup()

while True:
    for task in apps.get_model("tasks.Task").objects.filter(done=False):
        task.report.write_text(f"{task.title}\n")
        task.done = True
        task.save()
    time.sleep(0.5)
