"""Restores volumes from snapshots and dumps, on the leader.

`restore_plans` chooses the volumes and the node. `volume_restores` fills and installs them, with
`dump_loader` for a dump. `scratch_volumes` removes what a failed restore has left.
"""
