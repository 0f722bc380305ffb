"""The scheduler: assigns each task to a node.

`scheduler` is the controller, `filters` say which nodes can, `spread` which of those does, `node_set` what is
already on each node, `predecessors` which task it replaces and where its volumes are. Reads tasks and nodes,
writes nothing but a task's node and status, and which task has to end before it starts.
"""
