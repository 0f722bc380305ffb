"""What managers, agents and commands agree on about backups with restic. Pure."""
