"""Follows a service after a change until it has converged or never will, and explains any failure.

Used by the commands that wait, and by the dashboard. Callers supply the events: nothing here does I/O or
changes the swarm. A slot's state comes from `rules.tasks.slot_tasks` and `rules.tasks.waits`, as in the
orchestrator.
"""
