"""Keeps the volume claims that the scheduler has made current, moves volumes, and marks their old copies."""
