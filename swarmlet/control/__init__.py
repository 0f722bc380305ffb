"""How users read and change the cluster; there is no other way.

`interface.ControlInterface` lists all operations. `control.Control` answers on the leader,
`forwarding.ForwardingControl` on every manager, `not_manager.NotManagerControl` on other daemons; `grpc`
serves any of them over the network. Nothing here schedules, runs or connects anything: a write is one
validated transaction in the store.
"""
