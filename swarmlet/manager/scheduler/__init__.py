"""The scheduler: assigns each task to a node.

`scheduler` is the controller. The package `placement` finds the nodes that can run a task, and `spread`
chooses among them. `predecessors` finds the task that a new task replaces, and the node with its volumes. The
scheduler writes only a task's assignment and status, the claims of its volumes, and which task has to end
before it starts.

`balance` chooses the next move of a rebalance, and `rebalance` makes it. `trial` runs the scheduler on a copy
of the state, for previews.
"""
