from pathlib import Path

from django.db import models


class Task(models.Model):
    title = models.TextField()
    done = models.BooleanField(default=False)

    @property
    def report(self):
        return Path("/reports", self.title)
