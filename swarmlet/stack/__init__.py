"""Deploys stacks: compares a stack with the cluster, validates everything, and only then changes it.

`read_state` reads what the stack concerns. `make_plan` is pure: it refuses the whole stack, or returns
the changes. `Deployment` carries them out. The command line and the dashboard call all three; each
brings its own connection to the cluster, and its own way to show progress. Nothing here prints,
reads a file or asks a registry.
"""
