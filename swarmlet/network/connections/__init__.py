"""Keeps connections open while they may still be usable, and resets both ends when they are not.

`rules` decides, from the endpoint table and this node's probes. Balancers, routers and the proxy follow the
table that results. `resets` notifies idle programs, which would never notice the loss by themselves.
"""
