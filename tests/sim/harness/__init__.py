"""What the simulation is made of. It has no tests."""
