"""The scheduler: assigns each task to a node.

`scheduler` is the controller. The package `placement` says which nodes can run a task, `spread` which of
those does, `predecessors` which task it replaces and where its volumes are. Reads tasks and nodes, writes
nothing but a task's node and status, and which task has to end before it starts.

`balance` chooses the next move of a rebalance, and `rebalance` makes it. `trial` runs the scheduler on a copy
of the state, for previews.
"""
