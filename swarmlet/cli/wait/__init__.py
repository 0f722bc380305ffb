"""Waits until services have converged, shows their progress, and gives up after the timeout."""
