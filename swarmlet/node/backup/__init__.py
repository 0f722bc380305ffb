"""Backup, restore, disaster recovery and repair of a manager's state."""
