"""Sample settings for a backup repository."""

URL = "s3:https://s3.test/bucket"
SECRET = "RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two\n"
