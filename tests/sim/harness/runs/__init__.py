"""Random schedules: how a seed makes them, and how they are played, searched and shrunk."""
