"""Follows a service's rollout until the leader has ended it or the caller's timeout expires.

Used by the commands that wait, and by the dashboard. Callers supply the events: nothing here judges a
rollout. The progress that is shown comes from `rules.rollouts.replicas`.
"""
