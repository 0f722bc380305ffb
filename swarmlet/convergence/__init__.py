"""Follows a service after a change, until it is up or never will be, and words why not.

For the commands that wait, and for the dashboard. They bring the events: nothing here does I/O or changes the
swarm. How a slot stands is in `rules.slot_tasks` and `rules.waits`, which the orchestrator reads too.
"""
