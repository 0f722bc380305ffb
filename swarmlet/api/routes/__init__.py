"""Routes: their syntax and targets (`spec`), and the facts about the router service (`router`)."""
