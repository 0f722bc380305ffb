"""Volumes and paths: what would lose their data, and how they move."""
