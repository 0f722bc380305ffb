"""`swarmlet volume`: the commands for the local volumes of all nodes."""
