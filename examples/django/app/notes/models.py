import hashlib

from django.db import models


class Note(models.Model):
    text = models.CharField(max_length=200)
    file = models.FileField()
    checksum = models.CharField(max_length=64, blank=True)


def add_checksum(note_id):
    """Runs in the worker."""
    with Note.objects.get(id=note_id).file.open() as file:
        Note.objects.filter(id=note_id).update(checksum=hashlib.file_digest(file, "sha256").hexdigest())
