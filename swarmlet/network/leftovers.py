"""Removes from the kernel what this host had under an earlier node id.

That is left when the state directory was deleted instead of leaving the swarm. Its VXLAN devices would keep
their ids from the new node, and its rules would go on publishing ports.
"""

import asyncio
from contextlib import closing

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.network.ingress.namespace import owners_here
from swarmlet.network.ingress.routing_mesh import Ingress, choose_backend
from swarmlet.network.overlay.overlays import Overlays

log = structlog.get_logger(__name__)


async def remove_former_nodes(node_id: str) -> None:
    """Removes the networks of earlier nodes on this host.

    Only for the daemon that serves the engine's plugin, before its first sync. Logs failures.
    """
    for owner in await asyncio.to_thread(owners_here):
        if owner != node_id:
            try:
                await _remove(owner)
                log.info("removed the networks of an earlier node on this host", node=owner)
            except (SwarmletError, OSError) as error:
                log.warning("cannot remove the networks of an earlier node", node=owner, error=str(error))


async def _remove(owner: str) -> None:
    """Removes the overlays and the ingress namespace of the node with the id `owner`."""
    overlays = Overlays(owner)
    try:
        await overlays.sync(())
    finally:
        await overlays.close()
    # Last, since it is how the owner is found.
    backend, _ = await choose_backend()
    if backend is not None:
        with closing(Ingress(owner, overlays.attach, backend=backend)) as ingress:
            await ingress.remove()
