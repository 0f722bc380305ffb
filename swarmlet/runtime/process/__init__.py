"""The runtime of a node without an engine: each task is a supervised group of processes."""
