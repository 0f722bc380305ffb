"""`swarmlet network`: the commands for the cluster's networks, and their diagnosis."""
