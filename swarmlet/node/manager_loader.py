"""Loads the code that only managers run: Raft, the store, `control` and the leader's controllers.

A worker does without it. So modules that every daemon imports name it only in annotations, or import it
inside a function that runs after `load`. `tests/e2e/nodes/test_light_workers.py` checks that.
"""

import asyncio
import importlib
import os
import sys

import swarmlet
from swarmlet.api.errors import FailedPrecondition

_MODULES = (
    "swarmlet.node.manager.manager",
    "swarmlet.node.backup.recovery",
    "swarmlet.node.swarm_init",
    "swarmlet.node.backup.repair",
    "swarmlet.node.manager.quorum_warnings",
    "swarmlet.node.metrics.managers",
    "swarmlet.monitoring.report",
)
"""They import all the rest."""


async def load() -> None:
    """Imports the manager's modules in a thread. Raises FailedPrecondition after an upgrade on disk."""
    if is_replaced() and not all(name in sys.modules for name in _MODULES):
        raise FailedPrecondition(
            "Swarmlet was installed again since this daemon started: restart the daemon, so that it can "
            "become a manager"
        )
    for name in _MODULES:
        await asyncio.to_thread(importlib.import_module, name)


def is_replaced() -> bool:
    """Whether another version was installed: what is imported from now on would not match this process."""
    return _code_on_disk() != _STARTED_WITH


def _code_on_disk() -> tuple[int, int] | None:
    """Returns the inode and mtime of the package's `__init__.py`, which identify an installation."""
    try:
        file_status = os.stat(swarmlet.__file__)  # noqa: PTH116 - asked before each command
    except OSError:
        return None
    return file_status.st_ino, file_status.st_mtime_ns


_STARTED_WITH = _code_on_disk()
