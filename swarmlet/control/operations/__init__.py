"""Operations that need nodes and take time: one-off tasks, pushes, backups, restores and moves of volumes.

`Control` offers them to users, and the leader's background jobs call them too.

In a restore, `snapshots` finds the backup, `restore_plans` chooses the volumes and the node, and
`volume_restores` fills and installs them, with `dump_loader` for a dump. `scratch_volumes` removes what a
failed one has left.
"""
