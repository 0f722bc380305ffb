"""Streams to each agent the tasks that it must run, and receives their statuses.

`Dispatcher` is the entry point; the node runs it while this manager leads. `manager.grpc` and, in large
swarms, `transports.stream` connect it to the network. It writes only what agents report, and which nodes are
down: the controllers decide what should run.

`session` sends one node its assignments, `statuses` stores the node's reports, and `liveness` marks it Down.
`draining` delays a task's shutdown until all nodes have confirmed that they send the task no new connections.
"""
