"""Reads the values of all metrics from the rest of the daemon.

Every node reports about itself; `managers` has the rest.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from swarmlet import __version__
from swarmlet.agent.stats import name_of
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.network.traffic import AtAddress
from swarmlet.node.metrics import catalogue as c
from swarmlet.node.metrics.catalogue import Sheet
from swarmlet.runtime.base import Usage

if TYPE_CHECKING:
    from swarmlet.node.networks import NodeNetwork
    from swarmlet.node.swarm import SwarmNode

MEASURING_SECONDS_MAX = 5.0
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


async def measured(state_dir: Path, swarm: SwarmNode | None) -> Sheet:
    """All present values of the daemon's metrics."""
    sheet = Sheet()
    sheet.tell(c.BUILD_INFO, 1, __version__)
    await asyncio.to_thread(tell_disk, sheet, state_dir)
    if swarm is not None:
        tell_node(sheet, swarm)
        await tell_engine_disk(sheet, swarm)
        await tell_traffic(sheet, swarm.network)
        await tell_tasks(sheet, swarm.task_usages)
        if swarm.manager is not None:
            from swarmlet.node.metrics.managers import tell_manager

            await tell_manager(sheet, swarm.manager)
    return sheet


def tell_node(sheet: Sheet, swarm: SwarmNode) -> None:
    identity = swarm.identity
    sheet.tell(c.CONNECTED, swarm.is_connected)
    sheet.tell(c.CERTIFICATE_EXPIRY, identity.not_after.timestamp())
    sheet.tell(c.CERTIFICATE_LIFETIME, (identity.not_after - identity.not_before).total_seconds())
    tell_network(sheet, swarm.network)


async def tell_tasks(sheet: Sheet, usages: Callable[[], Awaitable[Iterable[tuple[pb.Task, Usage]]]]) -> None:
    """Waits at most MEASURING_SECONDS_MAX for the runtime, so that the other metrics are still reported."""
    try:
        async with asyncio.timeout(MEASURING_SECONDS_MAX):
            found = await usages()
    except TimeoutError:
        log.warning("resource usage of tasks is unknown: the runtime does not answer")
        return
    for task, usage in found:
        labels = (task.service_name, name_of(task), task.id)
        sheet.tell(c.TASK_CPU, usage.cpu_seconds, *labels)
        sheet.tell(c.TASK_MEMORY, usage.memory_bytes, *labels)
        sheet.tell(c.TASK_MEMORY_LIMIT, usage.memory_limit_bytes, *labels)
        sheet.tell(c.TASK_RECEIVED, usage.received_bytes, *labels)
        sheet.tell(c.TASK_SENT, usage.sent_bytes, *labels)


def tell_network(sheet: Sheet, network: NodeNetwork) -> None:
    for kind, count in (dict.fromkeys(REPAIR_KINDS, 0) | dict(network.repairs())).items():
        sheet.tell(c.NETWORK_REPAIRS, count, kind)
    queries, sync_seconds = network.figures()
    sheet.tell(c.NETWORK_SYNC, sync_seconds)
    for outcome, count in asdict(queries).items():
        sheet.tell(c.DNS_QUERIES, count, outcome)


async def tell_traffic(sheet: Sheet, network: NodeNetwork) -> None:
    try:
        found = await network.traffic()
    except SwarmletError as error:
        log.warning("cannot read the traffic of published ports and virtual IPs", error=str(error))
        return
    for labels, traffic in found.items():
        metrics = c.AT_ADDRESS if isinstance(labels, AtAddress) else c.AT_PORT
        for metric, value in zip(metrics, traffic, strict=True):
            sheet.tell(metric, value, *labels)


def tell_disk(sheet: Sheet, state_dir: Path) -> None:
    """Blocks for as long as the file system does."""
    disk = os.statvfs(state_dir)
    sheet.tell(c.DISK_FREE, disk.f_bavail * disk.f_frsize)
    sheet.tell(c.DISK_SIZE, disk.f_blocks * disk.f_frsize)


async def tell_engine_disk(sheet: Sheet, swarm: SwarmNode) -> None:
    if swarm.image_cleanup is None:
        return
    sheet.tell(c.IMAGES_REMOVED, swarm.image_cleanup.removed_images)
    with suppress(SwarmletError, TimeoutError):
        if disk := await asyncio.wait_for(swarm.disk_space(), DISK_TIMEOUT_SECONDS):
            sheet.tell(c.ENGINE_DISK_FREE, disk.free_bytes)
            sheet.tell(c.ENGINE_DISK_SIZE, disk.size_bytes)
