"""The leader's work: controllers, which bring the cluster to its desired state, and the dispatcher.

The controllers are pure planners, run by the loop in `reconcile`. Work that needs I/O, such as backups and
certificate orders, runs as background jobs, which `supervisor` restarts.
Only `manager.dispatcher.transports.relay` and `stream` work on managers that do not lead.

`controllers` lists the controllers. A volume gets its claim in `scheduler`; `volume_claims` keeps it current,
`volume_mover` moves it, and `volume_marks` marks the data that it leaves.
"""
