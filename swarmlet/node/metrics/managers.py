"""The metrics that only managers have: raft and the store, and on the leader the cluster."""

from __future__ import annotations

import asyncio
import time

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word, word_of
from swarmlet.api.taskstate import is_wanted, is_wanted_up
from swarmlet.control.resources.services import service_status
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.reconcile import ReconcileLoop
from swarmlet.manager.scheduler.filters import REASONS, reason_of
from swarmlet.node.manager import Manager
from swarmlet.node.metrics import catalogue as c
from swarmlet.node.metrics.catalogue import Sheet
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables

COUNTING_SECONDS_MAX = 0.005
"""How long services are counted before heartbeats and elections get a turn."""
TASK_STATES = {state: word for word, state in by_word(pb.TaskState).items() if state != pb.TASK_STATE_REMOVE}
"""The possible states of a task."""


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
