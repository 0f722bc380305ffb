"""The engine's networks, for tasks and for standalone containers."""
