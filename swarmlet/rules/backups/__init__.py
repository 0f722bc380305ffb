"""Which data a backup covers, which data belongs to a database, and the state of backup jobs. Pure."""
