"""A node's part of the cluster's networks: overlays, service addresses, names and published ports.

`dataplane` does all of it in the kernel where that is possible; elsewhere `proxy` publishes ports. Both
receive the managers' endpoint table. Addresses and ports are chosen by the managers' allocator, never here.

`sandbox` programs each container, through `balancer`. `path_probes` and `reachability` find the nodes that do
not answer, and `connections` decides what follows for their tasks.
"""
