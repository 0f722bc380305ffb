"""Images on the user's computer: builds them, pushes them to the swarm, and pins their names to digests."""
