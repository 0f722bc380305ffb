"""Rules on services: their settings, what a change of the spec means, and the states of an update."""
