"""Which data a backup covers, which of it is a database's, and how the jobs of backups stand. Pure."""
