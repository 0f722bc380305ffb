"""Load balancing of VIPs (virtual IPs) in the kernel: `ipvs` programs them, or else `nftables`.

The kernel balances in the caller's own network namespace, so this needs no address of its own, and the server
sees the caller's. `network.virtual_services` is the contract, with two back ends that pass the same tests.
"""
