"""The orchestrator: creates, replaces and deletes the tasks of services.

`services` and `jobs` contain the controllers of services, and `reaper` deletes old tasks. `rollout` and
`canaries` decide which slots are updated, and ask `replacement` for new tasks. `slot` takes each replacement
to its end. All of them return `actions`, and `update_waits` stores what an update waits for. `verdicts`
judges the new tasks, and ends the rollout. `gate` and `pre_start` limit how far a new revision may spread.
`budget` counts the missing replicas, `restart` says when an ended task is replaced, `dependencies` whether a
task waits for another service, and `cron` when a job runs. Nothing here talks to a node: this package creates
tasks and sets their desired states, and the scheduler and the agents do the rest.

`drain` decides when each task leaves a node that is drained or shuts down. `kept_tasks` updates the tasks
that outlast a change of their service.

The tasks of a Down node are replaced by `slot` without being stopped, once `stand_ins` allows it. When the
node is back, `manager.returning_tasks` reinstates or abandons each task.
"""
