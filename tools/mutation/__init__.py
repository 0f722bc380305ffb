"""Measures how many deliberate faults in the core the tests catch. See `python -m tools.mutation --help`."""
