"""The daemon: an agent, and also a manager while this node has that role.

Combines the other packages and owns the host's resources: the state directory, the ports, the local
socket. It makes no decisions about services or tasks.

`daemon` is the process, `lifecycle` takes its node into a swarm and out of it, and `swarm` is the node while
it is in one.

Running daemons of the last release start `dns_fallback` and `sockets.holder` by these names, also after an
upgrade on disk, and their waiting DNS fallback imports `logs`. So those modules must stay where they are.
"""
