"""A lab that exists for the duration of a context."""

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from swarmlet.lab import cluster
from swarmlet.lab.cluster import Lab
from tests import debians, lab_logs
from tests.clusters.prerequisites import require


@asynccontextmanager
async def fresh_lab(
    *, managers: int = 3, workers: int = 0, runtime: str = "process", hosts: bool = False
) -> AsyncIterator[Lab]:
    """A lab in a temporary directory; nothing of it is left afterwards.

    `hosts`: each with an engine, on the default Debian of `tests.debians`.
    Raises PeerMissing if this machine cannot make hosts.
    """
    root = await asyncio.to_thread(require, debians.root) if hosts else None
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-", dir="/tmp") as parent:
        directory = Path(parent) / "lab"
        made = await cluster.up(
            directory, managers=managers, workers=workers, runtime=runtime, hosts=hosts, root=root
        )
        lab_logs.running.add(directory)
        try:
            yield made
        finally:
            lab_logs.running.discard(directory)
            await asyncio.to_thread(cluster.down, directory)
