"""Stops and starts a whole lab of any kind, with its services and data. Both can be repeated."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.lab import cluster
from swarmlet.lab.view import AlreadyRunning
lazy from swarmlet.lab.vms.cluster import VmLab


async def stop(lab: cluster.Lab | VmLab) -> None:
    """Stops all daemons, then all tasks, and then all other processes of the lab.

    In the other order, the tasks of the first nodes would move to the last, and leave their data behind.
    """

    async def stop_daemon(name: str) -> None:
        # A daemon that does not run or does not stop ends with its node.
        with contextlib.suppress(SwarmletError):
            await lab.stop_daemon(name)

    with cluster.exclusive(lab.layout.directory):
        await _resume_paused_nodes(lab)
        await _on_all_nodes(lab, stop_daemon)
        await _on_all_nodes(lab, lab.halt)
        await asyncio.to_thread(cluster.end_processes, lab.layout.directory)


async def start(lab: cluster.Lab | VmLab) -> list[str]:
    """Starts what does not run, and returns the names of the nodes that are Ready: all that are not cut off.

    Raises FailedPrecondition or Unavailable, and leaves running what has started.
    """

    async def start_node(name: str) -> None:
        with contextlib.suppress(AlreadyRunning):
            await lab.start(name)

    layout = lab.layout
    with cluster.exclusive(layout.directory):
        if not layout.is_complete:
            raise FailedPrecondition(
                f"the lab in {layout.directory} was never finished; `swarmlet lab down` removes it"
            )
        await _resume_paused_nodes(lab)
        await _on_all_nodes(lab, start_node)
    cut = await asyncio.to_thread(lab.cut_nodes)
    names = [node.name for node in layout.nodes if node.name not in cut]
    try:
        await lab.wait_ready(names, timeout=cluster.UP_TIMEOUT_SECONDS * layout.slowdown)
    except Unavailable as error:
        hint = "`swarmlet lab heal NODE` undoes a cut" if cut else "see `swarmlet lab logs NODE`"
        raise Unavailable(f"the nodes run, but are {error.message}; {hint}") from error
    return names


async def _resume_paused_nodes(lab: cluster.Lab | VmLab) -> None:
    for name in await asyncio.to_thread(lab.paused_nodes):
        await lab.resume(name)


async def _on_all_nodes(lab: cluster.Lab | VmLab, act: Callable[[str], Awaitable[None]]) -> None:
    """Acts on all nodes at once. Raises the first error when all are done."""
    for result in await asyncio.gather(
        *(act(node.name) for node in lab.layout.nodes), return_exceptions=True
    ):
        if isinstance(result, BaseException):
            raise result
