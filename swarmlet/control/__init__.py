"""The control API: every read and change of the cluster by a user goes through this package.

`interface.ControlInterface` lists all operations. `control.Control` answers on the leader,
`forwarding.ForwardingControl` on every manager, `not_manager.NotManagerControl` on other daemons; `grpc`
serves any of them over the network. Nothing here schedules or runs a task: a write in `resources` is one
validated transaction in the store, and `operations`, such as a restore or a push, make agents do the work.
"""
