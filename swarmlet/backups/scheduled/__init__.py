"""Scheduled backups, on the leader. restic does the work, in one-off tasks: `backups.repository`.

`schedule` queues runs, `runner` takes them from the queue, and `operations` carries them out. All progress
is in the store, so a new leader continues. Only a rehearsal writes to a volume, a scratch one.
"""
