"""Runs rollout commands in a lab and reads their results."""

import os
import pty
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from swarmlet.lab import cluster
from tests.e2e.labs import Commands

UPDATE = ("service", "update", "--no-resolve-image")


@contextmanager
def started(
    commands: Commands, *words: str, node: str = "", **streams: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Starts `service run`, yields its process, and kills it afterwards."""
    host = f"unix://{commands.directory / node / 'swarmlet.sock'}" if node else commands.host
    process = subprocess.Popen(
        [*cluster.program(), "service", "run", *words],
        env={**os.environ, "SWARMLET_HOST": host},
        **{"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **streams},
    )
    with process:
        try:
            yield process
        finally:
            process.kill()


def typed(commands: Commands, *words: str, keys: bytes) -> tuple[bytes, int]:
    """Runs `service run -it`, types `keys` once it prints "ready", and returns its output and exit status."""
    ours, theirs = pty.openpty()
    shown = b""
    with started(commands, "-it", *words, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        os.close(theirs)
        with os.fdopen(ours, "r+b", buffering=0) as terminal, suppress(OSError):
            while b"ready" not in shown:
                shown += terminal.read(4096)
            terminal.write(keys)
            while True:
                shown += terminal.read(4096)
        return shown, process.wait(60)


def images(commands: Commands, service: str) -> Counter[str]:
    return Counter(task["Image"] for task in commands.tasks(service))
