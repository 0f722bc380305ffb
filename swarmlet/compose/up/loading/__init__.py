"""Finds and merges a project's Compose files, and checks their keys."""
