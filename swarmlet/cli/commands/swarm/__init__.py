"""`swarmlet swarm`: creating, joining and leaving a swarm; its root CA and its unlock key."""
