"""Installs the daemon as a service on a host, and uninstalls it.

Called by `swarmlet system install` and `uninstall`, which Ansible calls. `checks` looks at the host, `plan`
compares it with what it should be, and nothing changes until the caller runs the plan's steps. The units
and settings are in `files/`. It never touches a swarm's state.

`release` and `files/bootstrap.sh` get this version to a host, with its own Python.
"""
