"""Posts the dashboard's new and resolved problems to the URL of `swarm update --notify`.

`notifier` runs on the leader, whether or not it serves pages. `tracker` decides what is news, and `webhook`
sends it. What was posted is in the store, so a new leader repeats nothing. The URL is a secret: no log or
error has any part of it.
"""
