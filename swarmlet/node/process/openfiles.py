"""Raises the limit of open files: many systems allow only 1,024 by default."""

import resource

OPEN_FILES = 65536


def allow_open_files() -> None:
    """Increases the soft limit of open files.

    The daemon needs about six files for each container, and two for each connection that it forwards. A
    manager also has a connection to every node.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    desired = OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < desired:
        resource.setrlimit(resource.RLIMIT_NOFILE, (desired, hard))
