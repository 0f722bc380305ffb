"""Groups of managers that run Raft alone, and variants of the protocol that lack a correction."""
