"""The end of connections: one lives as long as it could still be used, and both of its ends learn when not.

`rules` decides, from the endpoint table and this node's probes. Balancers, routers and the proxy follow the
table that results. `resets` tells the programs that only wait, and would never find out by themselves.
"""
