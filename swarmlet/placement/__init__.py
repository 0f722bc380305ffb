"""Checks whether a task fits a node, for the scheduler and for other code that chooses a node.

`filters` reports what a node lacks for a task, and `node_set` tracks what the node's tasks use. Callers other
than the scheduler use `fit`. `overlap` decides whether a task may run beside its predecessor. This package
never writes to the store. The scheduler chooses among the suitable nodes, and binds a task to its data.
"""
