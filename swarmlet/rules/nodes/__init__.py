"""Rules on nodes: their availability, their faults, and the constraints that select them."""
