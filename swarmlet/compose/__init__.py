"""Compose files: text and environment in, the specs of a stack out.

`read` turns files into a `Project`; `convert` turns it into the specs that Docker's client would
send. Pure, except that a function of the caller's reads the files that a Compose file names.
`up` reads them by Docker Compose's rules instead. Nothing here talks to a daemon.
"""

from __future__ import annotations

IMAGE_LABEL = "com.docker.stack.image"
"""The label of services with the image's name in the Compose file."""
RESTART_WITH_LABEL = "swarmlet.restart-with"
"""The label of a project's service with the names of those that it restarts with, separated by commas."""
EXTENSION = "x-swarmlet"
"""The key for the settings that Docker's files do not have."""
