"""The metrics that only managers have: raft and the store, and on the leader the cluster."""

import asyncio
import time
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word, word_of
from swarmlet.api.taskstate import is_desired, is_desired_up
from swarmlet.backups.jobs import backup_jobs
from swarmlet.ca.certificate_state import state_of
from swarmlet.control.base import cooperatively
from swarmlet.control.resources.services import service_status
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.reconcile import ReconcileLoop
from swarmlet.node.manager.manager import Manager
from swarmlet.node.metrics import catalogue as c
from swarmlet.node.metrics.catalogue import Samples
from swarmlet.placement.filters import REASONS, reason_of
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables

COUNTING_SECONDS_MAX = 0.005
"""How long the loop over services runs before it yields to heartbeats and elections."""
TASK_STATES = {state: word for word, state in by_word(pb.TaskState).items() if state != pb.TASK_STATE_REMOVE}
"""The possible states of a task."""


async def collect_manager(samples: Samples, manager: Manager) -> None:
    """Adds the Raft and store metrics, and on the leader those of controllers, dispatcher and cluster."""
    collect_consensus(samples, manager.raft)
    collect_store(samples, manager.store)
    if not manager.raft.is_leader:
        # Reported by one manager only: otherwise, sums over all managers would be wrong.
        return
    for loop in manager.controllers:
        collect_controller(samples, loop)
    collect_dispatcher(samples, manager.dispatcher)
    await collect_cluster(samples, manager.store.view, manager.dispatcher)


def collect_consensus(samples: Samples, raft: RaftNode) -> None:
    samples.add(c.RAFT_TERM, raft.term)
    samples.add(c.RAFT_LEADS, raft.is_leader)
    samples.add(c.RAFT_KNOWS_LEADER, raft.leader is not None)
    samples.add(c.RAFT_MEMBERS, len(raft.members))
    samples.add(c.RAFT_APPLIED, raft.core.applied_index)
    samples.add(c.RAFT_LOG_ENTRIES, raft.log_entries)
    samples.add(c.RAFT_LOG_BYTES, raft.log_bytes)
    samples.add(c.RAFT_COMMIT, raft.commit_seconds)
    samples.add(c.RAFT_SYNC, raft.sync_seconds)


def collect_store(samples: Samples, store: Store) -> None:
    for table in store.view.all_tables():
        samples.add(c.STORE_OBJECTS, len(table), table.kind)
    samples.add(c.STORE_TRANSACTIONS, store.transactions)
    samples.add(c.STORE_CONFLICTS, store.conflicts)


def collect_controller(samples: Samples, loop: ReconcileLoop) -> None:
    samples.add(c.CONTROLLER_QUEUE, loop.waiting, loop.name)
    samples.add(c.CONTROLLER_PLAN, loop.plan_seconds, loop.name)
    samples.add(c.CONTROLLER_REQUEUES, loop.requeues, loop.name)


def collect_dispatcher(samples: Samples, dispatcher: Dispatcher) -> None:
    samples.add(c.SESSIONS, len(dispatcher.sessions))
    samples.add(c.SLOW_NODES, len(dispatcher.draining.slow_nodes))
    samples.add(c.HEARTBEAT_DELAY, dispatcher.heartbeat_delay_seconds)
    samples.add(c.STATUS_BATCH, dispatcher.statuses.batch_sizes)
    samples.add(c.SCHEDULER_LATENCY, dispatcher.tasks.placing_seconds)
    samples.add(c.TASK_START, dispatcher.tasks.starting_seconds)


async def collect_cluster(samples: Samples, view: Tables, dispatcher: Dispatcher) -> None:
    """Adds the metrics of the swarm's tasks, nodes, services, route certificates and backups."""
    for number, state in TASK_STATES.items():
        samples.add(c.TASKS, view.tasks.count("state", number), state)
    for node in view.nodes:
        is_up = node.status.state == pb.NODE_STATE_READY
        samples.add(c.NODE_UP, is_up, node.id, node.description.hostname)
    _collect_pending(samples, view)
    await _collect_route_certificates(samples, view)
    await _collect_backups(samples, view)
    pause_at = time.perf_counter() + COUNTING_SECONDS_MAX
    for service in view.services:
        status, name = service_status(view, service), service.spec.name
        desired = status.desired_tasks
        if service.HasField("job_status"):
            # A job that has completed, or is not due yet, lacks no tasks.
            desired = sum(map(is_desired, view.tasks.find("service", service.id)))
        samples.add(c.SERVICE_RUNNING, status.running_tasks, name)
        samples.add(c.SERVICE_DESIRED, desired, name)
        samples.add(c.SERVICE_FAILURES, dispatcher.tasks.failures[service.id], name)
        if service.update_status.state != pb.UPDATE_STATE_NONE:
            samples.add(c.SERVICE_UPDATE, 1, name, word_of(pb.UpdateState, service.update_status.state))
        if time.perf_counter() > pause_at:
            await asyncio.sleep(0)
            pause_at = time.perf_counter() + COUNTING_SECONDS_MAX


async def _collect_route_certificates(samples: Samples, view: Tables) -> None:
    now = datetime.now(UTC)
    async for certificate in cooperatively(
        [certificate for certificate in view.certificates if not certificate.HasField("unused_since")]
    ):
        state, name = state_of(certificate, now), certificate.spec.name
        samples.add(c.ROUTE_CERTIFICATE_STATE, 1, name, state.word)
        samples.add(c.ROUTE_CERTIFICATE_FAILING, bool(state.error), name)
        if certificate.HasField("issued"):
            samples.add(c.ROUTE_CERTIFICATE_EXPIRY, certificate.issued.not_after.seconds, name)


async def _collect_backups(samples: Samples, view: Tables) -> None:
    now = datetime.now(UTC)
    async for job in cooperatively(list(backup_jobs(view.cluster(), view.services))):
        labels = ("service" if job.service else job.key, job.service)
        samples.add(c.BACKUP_FAILING, bool(job.status.error), *labels)
        samples.add(c.BACKUP_OVERDUE, job.is_overdue(now), *labels)
        if job.status.HasField("last_success"):
            samples.add(c.BACKUP_SUCCESS, job.status.last_success.seconds, *labels)


def _collect_pending(samples: Samples, view: Tables) -> None:
    """Adds the number of unscheduled tasks, by reason."""
    pending = dict.fromkeys(REASONS, 0)
    for state in (pb.TASK_STATE_NEW, pb.TASK_STATE_PENDING):
        for task in view.tasks.find("state", state):
            if is_desired_up(task):
                pending[reason_of(task)] += 1
    for reason, count in pending.items():
        samples.add(c.TASKS_PENDING, count, reason)
