"""What restic is given and what it stores: credentials, framed input, and the paths and tags of snapshots.

Managers, agents and commands share these formats. Nothing here starts restic: see `backups.repository`.
"""
