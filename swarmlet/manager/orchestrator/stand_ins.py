"""Decides when a stand-in may start for a task whose node is down, and which may still be running.

`manager.returning_tasks` decides which of the two tasks stays when the node is back.
"""

from collections.abc import Iterable
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying
from swarmlet.manager.orchestrator.tasks import time_of
from swarmlet.placement.overlap import HAS_DATA, STAND_IN_DELAY, Act, guarded_share, why_no_overlap
from swarmlet.rules.data.writers import several_writers_setting
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.tables import Tables, data_of, slot_key
from swarmlet.store.volumes import placement_of


def absent_tasks(view: Tables, task: pb.Task) -> list[pb.Task]:
    """Returns the slot's tasks that may return with their nodes, with times corrected for clock steps."""
    if not view.tasks.count("may_return", task.service_id):
        return []
    clock = ClockSteps(view)
    return [clock.task(other) for other in view.tasks.find("slot", slot_key(task)) if other.may_return]


def leftovers(view: Tables, volumes: Iterable[str]) -> list[pb.Task]:
    """Returns the tasks of removed services that are still stopping and have one of the volumes."""
    users = [task for volume in volumes for task in view.tasks.find("volume", volume)]
    stopping = [task for task in users if is_occupying(task) and view.services.get(task.service_id) is None]
    return list(map(ClockSteps(view).task, stopping)) if stopping else []


def why_held(view: Tables, task: pb.Task) -> str:
    """Returns a message if the task waits for a down node that may write to its share; else empty.

    The wait lasts as long as the node is down. The message names the node and the remedy.
    """
    if not guarded_share(view, task):
        return ""
    for old in (*view.tasks.find("slot", slot_key(task)), *leftovers(view, data_of(task))):
        node = view.nodes.get(old.node_id)
        if node is None or node.status.state != pb.NODE_STATE_DOWN or not is_occupying(old):
            continue
        if data := guarded_share(view, old, task.service_id):
            name = view.hostname(node.id)
            service = view.services.get(task.service_id) or pb.Service()
            demote = (
                f'"swarmlet node demote {name}" and then ' if node.spec.role == pb.NODE_ROLE_MANAGER else ""
            )
            return (
                f"waits for {name}, which is down and may still write to {data} on a file server. "
                f'Once that host is off, {demote}"swarmlet node rm {name}" lets it start elsewhere. '
                f"To accept the risk of two writers instead, use {several_writers_setting(service.spec)}"
            )
    return ""


def awaited_until(view: Tables, absent: pb.Task, node: pb.Node) -> datetime | None:
    """Returns when a task may start in place of one on a node that is down; None if at once.

    The wait applies even if `absent` was already being stopped: its node may not have received that change.
    """
    reason = why_no_stand_in(view, absent)
    # Sticky volumes have a wait of their own.
    if not reason or (reason == HAS_DATA and placement_of(view, absent).sticky_volumes):
        return None
    if absent.HasField("node_lost_at"):
        return time_of(absent.node_lost_at) + STAND_IN_DELAY
    return ClockSteps(view).time_of(node, node.status.down_since) + STAND_IN_DELAY


def why_no_stand_in(view: Tables, task: pb.Task) -> str:
    """Says why the task must not run beside one on a node that is down; empty if it may."""
    service = view.services.get(task.service_id)
    spec = pb.ServiceSpec(task_template=task.spec) if service is None else service.spec
    return why_no_overlap(view, spec, task, Act.NODE_LOSS)
