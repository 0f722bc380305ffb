"""Deploys stacks: compares a stack with the cluster, validates everything, and only then changes it.

`read_state` reads what the stack concerns. `make_plan` is pure: it refuses the whole stack, or returns
the changes. `preview_plan` tells what they would do, and `Deployment` carries them out. The command line
and the dashboard each bring their connection to the cluster and their way to show progress.
Nothing here prints, reads a file or asks a registry.
"""
