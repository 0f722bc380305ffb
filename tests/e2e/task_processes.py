"""Finds the processes of sleeping tasks."""

from pathlib import Path

from swarmlet.lab import layout, processes
from tests.e2e.labs import Daemons


def sleepers(daemons: Daemons) -> set[int]:
    """Pids of the tasks' processes of all daemons."""
    found = set()
    for pid in processes.marked(f"{layout.LAB_VARIABLE}={daemons.directory}".encode()):
        words = Path("/proc", str(pid), "cmdline").read_bytes().split(b"\0")
        if words[0].endswith(b"sleep"):
            found.add(pid)
    return found
