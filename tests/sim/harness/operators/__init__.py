"""Simulated operators, who run the real commands."""
