"""The runtime of a node with a Docker Engine: each task is a container."""
