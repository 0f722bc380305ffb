"""Swarmlet's own tables and chains in nftables and iptables, each written in one transaction."""
