"""Creates or recovers a swarm's first state, and admits nodes by issuing their certificates."""
