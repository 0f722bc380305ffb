"""The agent: holds a session with the leader, and keeps the node's tasks in their desired state.

`Agent` composes a runtime (how a task runs) and a service proxy (how it is reached),
which do not know each other. While no manager answers, its tasks keep running.

`manager_client` finds the leader, `worker` takes the assigned tasks, and each of them has a `taskmachine`.
"""
