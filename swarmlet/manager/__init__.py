"""The leader's work: it brings the cluster to its desired state, and directs the agents.

`controllers` lists the pure planners, which `reconcile` runs. Work that needs I/O runs as background jobs,
which `supervisor` restarts. `preview` runs the same planners on a proposed change. Agents connect to
`dispatcher` and `calls`; a manager that does not lead only relays them.
"""
