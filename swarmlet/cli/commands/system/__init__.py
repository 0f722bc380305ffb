"""`swarmlet system`: information, events, disk usage, backups and checks."""
