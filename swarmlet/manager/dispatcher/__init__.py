"""Streams to each agent the tasks that it must run, and receives their statuses.

`Dispatcher` is the entry point; the node runs it while this manager leads. `manager.grpc` and, in large
swarms, `transports.stream` connect it to the network. It writes only what agents report, and which nodes are
down: the controllers decide what should run.

`session` sends what concerns one node, and `statuses` stores what it reports. `liveness` marks it Down, and
`draining` holds a task's stop back until all nodes have confirmed that they send it nothing more.
"""
