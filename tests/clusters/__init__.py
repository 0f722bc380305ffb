"""Temporary clusters of real daemons, with services and clients for them. Tests and benchmarks share them."""
