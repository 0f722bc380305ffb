"""The same commands of the `docker` program against Docker's own swarm and against ours, side by side."""
