"""Compose files: text and environment in, the specs of a stack out.

`read` turns files into a `Project`; `convert` turns it into the specs that Docker's client would
send. Pure, except that a function of the caller's reads the files that a Compose file names.
`up` reads them by Docker Compose's rules instead. Nothing here talks to a daemon.
"""

IMAGE_LABEL = "com.docker.stack.image"
"""The service label that holds the image's name as written in the Compose file."""
RESTART_WITH_LABEL = "swarmlet.restart-with"
"""The service label that lists, separated by commas, the services that this one restarts with."""
EXTENSION = "x-swarmlet"
"""The key for the settings that Docker's files do not have."""
