"""Decides whether each mounted path holds the project's files or the server's data."""
