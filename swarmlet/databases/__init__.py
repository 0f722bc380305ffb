"""What `database:` in a backup policy knows of PostgreSQL, MariaDB and MySQL: their scripts and dumps.

`databases` has the scripts, `dump_formats` and `dump_text` read a dump, and `accounts` chooses the passwords
after a restore. Nothing here runs a script: `manager.backups` and `control.operations` do, in tasks.
"""
