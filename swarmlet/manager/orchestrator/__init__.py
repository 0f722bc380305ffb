"""From services to tasks: how many, which revision, what replaces what, and what is deleted.

`services` and `jobs` have the controllers of services; `reaper` deletes old tasks. `slot`
decides about one slot, `rollout` about the order among slots, `gate` and `pre_start` how far a
new revision may spread, `budget` whether a running task may be stopped, `restart` whether a task that ended
is followed by another, `dependencies` whether a task waits for another service, `cron` when a job runs.
Nothing here talks to a node: this package creates tasks and sets their desired states, and the scheduler
and the agents do the rest.

The tasks of a Down node are replaced by `slot` without being stopped, once `stand_ins` allows it. When the
node is back, `manager.returning_tasks` reinstates each task or gives it up.
"""
