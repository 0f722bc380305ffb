"""Rules on tasks: the state of a slot, why a task waits or has failed, and how it is stopped."""
