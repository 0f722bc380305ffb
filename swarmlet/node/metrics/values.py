"""Reads the values of all metrics from the rest of the daemon.

Every node reports about itself; managers also about raft and the store, and the leader about the cluster.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from swarmlet import __version__
from swarmlet.agent.stats import name_of
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskstate import is_wanted, is_wanted_up
from swarmlet.api.words import by_word, word_of
from swarmlet.control.services import service_status
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.reconcile import ReconcileLoop
from swarmlet.manager.scheduler.filters import REASONS, reason_of
from swarmlet.network.traffic import AtAddress
from swarmlet.node.manager import Manager
from swarmlet.node.metrics import catalogue as c
from swarmlet.node.metrics.catalogue import Sheet
from swarmlet.raft.node import RaftNode
from swarmlet.runtime.base import Usage
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables

if TYPE_CHECKING:
    from swarmlet.node.networks import NodeNetwork
    from swarmlet.node.swarm import SwarmNode

MEASURING_SECONDS_MAX = 5.0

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
COUNTING_SECONDS_MAX = 0.005
"""How long services are counted before heartbeats and elections get a turn."""
TASK_STATES = {state: word for word, state in by_word(pb.TaskState).items() if state != pb.TASK_STATE_REMOVE}
"""The possible states of a task."""

log = structlog.get_logger(__name__)


async def measured(state_dir: Path, swarm: SwarmNode | None) -> Sheet:
    """All present values of the daemon's metrics."""
    sheet = Sheet()
    sheet.tell(c.BUILD_INFO, 1, __version__)
    await asyncio.to_thread(tell_disk, sheet, state_dir)
    if swarm is not None:
        tell_node(sheet, swarm)
        await tell_traffic(sheet, swarm.network)
        await tell_tasks(sheet, swarm.task_usages)
        if swarm.manager is not None:
            await tell_manager(sheet, swarm.manager)
    return sheet


# ---- every node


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


# ---- managers


async def tell_manager(sheet: Sheet, manager: Manager) -> None:
    tell_agreement(sheet, manager.raft)
    tell_store(sheet, manager.store)
    if not manager.raft.is_leader:
        # Reported by one manager only: otherwise, sums over all managers would be wrong.
        return
    for loop in manager.controllers:
        tell_controller(sheet, loop)
    tell_dispatcher(sheet, manager.dispatcher)
    await tell_cluster(sheet, manager.store.view, manager.dispatcher)


def tell_agreement(sheet: Sheet, raft: RaftNode) -> None:
    sheet.tell(c.RAFT_TERM, raft.term)
    sheet.tell(c.RAFT_LEADS, raft.is_leader)
    sheet.tell(c.RAFT_KNOWS_LEADER, raft.leader is not None)
    sheet.tell(c.RAFT_MEMBERS, len(raft.members))
    sheet.tell(c.RAFT_APPLIED, raft.core.applied_index)
    sheet.tell(c.RAFT_LOG_ENTRIES, raft.log_entries)
    sheet.tell(c.RAFT_LOG_BYTES, raft.log_bytes)
    sheet.tell(c.RAFT_COMMIT, raft.commit_seconds)
    sheet.tell(c.RAFT_SYNC, raft.sync_seconds)


def tell_store(sheet: Sheet, store: Store) -> None:
    for table in store.view.all_tables():
        sheet.tell(c.STORE_OBJECTS, len(table), table.kind)
    sheet.tell(c.STORE_TRANSACTIONS, store.transactions)
    sheet.tell(c.STORE_CONFLICTS, store.conflicts)


def tell_controller(sheet: Sheet, loop: ReconcileLoop) -> None:
    sheet.tell(c.CONTROLLER_QUEUE, loop.waiting, loop.name)
    sheet.tell(c.CONTROLLER_PLAN, loop.plan_seconds, loop.name)
    sheet.tell(c.CONTROLLER_REQUEUES, loop.requeues, loop.name)


def tell_dispatcher(sheet: Sheet, dispatcher: Dispatcher) -> None:
    sheet.tell(c.SESSIONS, len(dispatcher.sessions))
    sheet.tell(c.SLOW_NODES, len(dispatcher.draining.slow_nodes))
    sheet.tell(c.HEARTBEAT_DELAY, dispatcher.heartbeat_delay_seconds)
    sheet.tell(c.STATUS_BATCH, dispatcher.statuses.batch_sizes)
    sheet.tell(c.SCHEDULER_LATENCY, dispatcher.tasks.placing_seconds)
    sheet.tell(c.TASK_START, dispatcher.tasks.starting_seconds)


async def tell_cluster(sheet: Sheet, view: Tables, dispatcher: Dispatcher) -> None:
    for number, state in TASK_STATES.items():
        sheet.tell(c.TASKS, view.tasks.count("state", number), state)
    for node in view.nodes:
        is_up = node.status.state == pb.NODE_STATE_READY
        sheet.tell(c.NODE_UP, is_up, node.id, node.description.hostname)
    _tell_pending(sheet, view)
    pause_at = time.perf_counter() + COUNTING_SECONDS_MAX
    for service in view.services:
        status, name = service_status(view, service), service.spec.name
        desired = status.desired_tasks
        if service.HasField("job_status"):
            # A job that has completed, or is not due yet, lacks no tasks.
            desired = sum(map(is_wanted, view.tasks.find("service", service.id)))
        sheet.tell(c.SERVICE_RUNNING, status.running_tasks, name)
        sheet.tell(c.SERVICE_DESIRED, desired, name)
        sheet.tell(c.SERVICE_FAILURES, dispatcher.tasks.failures[service.id], name)
        if service.update_status.state != pb.UPDATE_STATE_NONE:
            sheet.tell(c.SERVICE_UPDATE, 1, name, word_of(pb.UpdateState, service.update_status.state))
        if time.perf_counter() > pause_at:
            await asyncio.sleep(0)
            pause_at = time.perf_counter() + COUNTING_SECONDS_MAX


def _tell_pending(sheet: Sheet, view: Tables) -> None:
    pending = dict.fromkeys(REASONS, 0)
    for state in (pb.TASK_STATE_NEW, pb.TASK_STATE_PENDING):
        for task in view.tasks.find("state", state):
            if is_wanted_up(task):
                pending[reason_of(task)] += 1
    for reason, count in pending.items():
        sheet.tell(c.TASKS_PENDING, count, reason)
