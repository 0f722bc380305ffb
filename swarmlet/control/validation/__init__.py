"""Defaults and validation of specs. Nothing here writes to the store."""
