"""The kernel's network objects through netlink: namespaces, links, FDB, XFRM, IPVS, ipset and conntrack.

Everything here blocks, and runs in threads that stay in the namespace that they work on.
"""
