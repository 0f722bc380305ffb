"""Observes whether a running task accepts connections on its expected ports, and which services it calls.

Used by the task machine, which reports the result. It never stops a task, and never decides which ports are
expected: the leader does that by `rules.services.readiness`.
"""
