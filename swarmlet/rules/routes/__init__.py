"""Stored routes, as far as the core needs them: names, target ports, and the router's service."""
