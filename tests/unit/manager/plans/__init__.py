"""Support for tests of a single plan: an exact state, one controller, and a fixed time.

For a scenario in which all controllers run and time passes, use `harness.Cluster` instead.

To plan, begin with the module for the code under test. All that commit do so through `state.State`.

- `controllers`: any controller on a store, and what wakes it.
- `slot_state`: restarts, takeovers and returns within the slots of a service.
- `rollout_state`: updates, with their gates, steps and budgets.
- `rebalance_state`: a pass of the rebalancer.

`nodes`, `volumes`, `placement`, `variants`, `task_states` and `times` add to `tests.builders`, and
`parameters` makes tables of cases. A builder that one test file needs stays in that file.
"""
