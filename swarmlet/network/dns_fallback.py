"""Answers DNS queries of this node's containers while there is no daemon, from what the last daemon knew.

`node.dns_fallback` runs it when the daemon has ended or hangs. The rest of the cluster's networks is in the
kernel, and stays as it is.
"""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.network.attachments import Attachments, Endpoint
from swarmlet.network.desired_state import Reader
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Upstream, node_nameservers
from swarmlet.network.netfilter.libnftables import why_no_ipv6
from swarmlet.network.netlink.namespaces import is_sandbox
from swarmlet.network.sandbox import Sandbox
from swarmlet.network.table import EndpointTable

POLL_SECONDS = 1.0
"""The interval between checks whether the fallback is still needed."""

log = structlog.get_logger(__name__)


async def stand_in(
    attachments: Path,
    table: EndpointTable,
    is_relieved: Callable[[], bool],
    answers: Callable[[], None] = lambda: None,
) -> None:
    """Answers containers' DNS queries until a daemon has taken over, or no container is left.

    Calls `answers` once names resolve.
    """
    saved_attachments = Attachments(attachments)
    await asyncio.to_thread(saved_attachments.load)
    rng = random.SystemRandom()
    responder = Responder(rng)
    responder.use(Reader(without_ipv6=bool(why_no_ipv6())).read(table).names)
    upstream = Upstream(rng=rng)
    by_path: dict[str, Sandbox] = {}
    for joined in saved_attachments.all():
        if joined.sandbox and is_sandbox(Path(joined.sandbox)):
            if joined.sandbox not in by_path:
                by_path[joined.sandbox] = _dns_only_sandbox(joined, responder, upstream)
            by_path[joined.sandbox].admit(joined.network_id, joined.ip, joined.ip6)
    containers = list(by_path.values())
    log.info("the daemon is silent, answering DNS queries in its place", containers=len(containers))
    await asyncio.gather(*map(_open, containers))
    answers()
    while containers and not is_relieved():
        await asyncio.sleep(POLL_SECONDS)
        gone = [container for container in containers if not is_sandbox(container.path)]
        containers = [container for container in containers if container not in gone]
        await asyncio.gather(*(container.close() for container in gone))
    await asyncio.gather(*(container.close() for container in containers))


def _dns_only_sandbox(joined: Endpoint, responder: Responder, upstream: Upstream) -> Sandbox:
    return Sandbox(
        Path(joined.sandbox),
        make_balancer=None,
        responder=responder,
        upstream=upstream,
        nameservers=lambda: node_nameservers() if joined.asks_others else (),
        takes_names=joined.is_guest,
    )


async def _open(container: Sandbox) -> None:
    """Starts serving DNS in the container. Only logs a failure."""
    try:
        await container.open()
    except (SwarmletError, OSError) as error:
        path = str(container.path)
        log.warning("service names do not work in a container", sandbox=path, error=str(error))
