"""Reads the values of all metrics from the rest of the daemon.

Every node reports about itself; `managers` has the rest.
"""

import asyncio
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from swarmlet import __version__
from swarmlet.agent.stats import name_of
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.https.agent.traffic import RouteKey, RouteTraffic
from swarmlet.network.traffic import AtAddress
from swarmlet.node.metrics import catalogue as c
from swarmlet.node.metrics.catalogue import Samples
from swarmlet.runtime.base import Usage

if TYPE_CHECKING:
    from swarmlet.node.host.networks import NodeNetwork
    from swarmlet.node.swarm import SwarmNode

DISK_TIMEOUT_SECONDS = 1.0

REPAIR_KINDS = (
    "namespace",
    "bridge",
    "vxlan",
    "port",
    "setting",
    "address",
    "fdb",
    "neighbour",
    "bridge_fdb",
    "interface",
    "service",
    "return_path",
    "isolation",
    "names",
    "published_port",
    "xfrm_policy",
    "xfrm_state",
    "firewall",
)
"""Reported as 0 from the start: otherwise the first repair would not count as an increase."""

log = structlog.get_logger(__name__)


async def measured(state_dir: Path, swarm: SwarmNode | None) -> Samples:
    """All present values of the daemon's metrics."""
    samples = Samples()
    samples.add(c.BUILD_INFO, 1, __version__)
    await asyncio.to_thread(collect_disk, samples, state_dir)
    if swarm is not None:
        collect_node(samples, swarm)
        await collect_engine_disk(samples, swarm)
        await collect_traffic(samples, swarm.network)
        collect_routes(samples, await swarm.routers.traffic() or {})
        collect_tasks(samples, await swarm.task_usages())
        if swarm.manager is not None:
            from swarmlet.node.metrics.managers import collect_manager

            await collect_manager(samples, swarm.manager)
    return samples


def collect_node(samples: Samples, swarm: SwarmNode) -> None:
    """Adds the metrics of the node's session, certificate and network."""
    identity = swarm.identity
    samples.add(c.CONNECTED, swarm.is_connected)
    samples.add(c.CERTIFICATE_EXPIRY, identity.not_after.timestamp())
    samples.add(c.CERTIFICATE_LIFETIME, identity.lifetime.total_seconds())
    collect_network(samples, swarm.network)


def collect_tasks(samples: Samples, usages: Iterable[tuple[pb.Task, Usage]]) -> None:
    for task, usage in usages:
        labels = (task.service_name, name_of(task), task.id)
        samples.add(c.TASK_CPU, usage.cpu_seconds, *labels)
        samples.add(c.TASK_MEMORY, usage.memory_bytes, *labels)
        samples.add(c.TASK_MEMORY_LIMIT, usage.memory_limit_bytes, *labels)
        samples.add(c.TASK_RECEIVED, usage.received_bytes, *labels)
        samples.add(c.TASK_SENT, usage.sent_bytes, *labels)


def collect_network(samples: Samples, network: NodeNetwork) -> None:
    """Adds the counts of network repairs and DNS queries, and the durations of kernel syncs."""
    for kind, count in (dict.fromkeys(REPAIR_KINDS, 0) | dict(network.repairs())).items():
        samples.add(c.NETWORK_REPAIRS, count, kind)
    queries, sync_seconds = network.metrics()
    samples.add(c.NETWORK_SYNC, sync_seconds)
    for outcome, count in asdict(queries).items():
        samples.add(c.DNS_QUERIES, count, outcome)


async def collect_traffic(samples: Samples, network: NodeNetwork) -> None:
    """Adds the connection, packet and byte counters of published ports and virtual IPs."""
    try:
        traffic_by_labels = await network.traffic()
    except SwarmletError as error:
        log.warning("cannot read the traffic of published ports and virtual IPs", error=str(error))
        return
    for labels, traffic in traffic_by_labels.items():
        metrics = c.AT_ADDRESS if isinstance(labels, AtAddress) else c.AT_PORT
        for metric, value in zip(metrics, traffic, strict=True):
            samples.add(metric, value, *labels)


def collect_routes(samples: Samples, routes: Mapping[RouteKey, RouteTraffic]) -> None:
    for (_, service, route), traffic in routes.items():
        for code, count in traffic.requests.items():
            samples.add(c.ROUTE_REQUESTS, count, service, route, str(code))
        samples.add(c.ROUTE_ERRORS, traffic.errors, service, route)
        samples.add(c.ROUTE_RESPONSE, traffic.response_seconds, service, route)


def collect_disk(samples: Samples, state_dir: Path) -> None:
    """Adds the size and free space of the state directory's disk.

    Blocks for as long as the file system does.
    """
    disk = os.statvfs(state_dir)
    samples.add(c.DISK_FREE, disk.f_bavail * disk.f_frsize)
    samples.add(c.DISK_SIZE, disk.f_blocks * disk.f_frsize)


async def collect_engine_disk(samples: Samples, swarm: SwarmNode) -> None:
    """Adds the size and free space of the engine's disk, and the number of images removed from it."""
    if swarm.image_cleanup is None:
        return
    samples.add(c.IMAGES_REMOVED, swarm.image_cleanup.removed_images)
    with suppress(SwarmletError, TimeoutError):
        async with asyncio.timeout(DISK_TIMEOUT_SECONDS):
            disk = await swarm.disk_space()
        if disk:
            samples.add(c.ENGINE_DISK_FREE, disk.free_bytes)
            samples.add(c.ENGINE_DISK_SIZE, disk.size_bytes)
