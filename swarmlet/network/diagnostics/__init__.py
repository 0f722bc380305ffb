"""This node's part of `network diagnose`: drift in its kernel, and probes from its namespaces."""
