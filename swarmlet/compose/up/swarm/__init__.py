"""What the swarm has from earlier deployments of the project: its mounts, volumes and their nodes."""
