"""What `database:` in a backup policy knows of PostgreSQL, MariaDB and MySQL: their scripts and dumps.

`databases` has the scripts, `dump_formats` and `dump_text` read a dump, and `accounts` chooses the passwords
after a restore. Nothing here runs a script: `backups.scheduled` and `backups.restore` do, in tasks.
"""
