"""What keeps a network from being removed, and the wait for tasks that are about to leave it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.taskstate import is_to_run, needs_no_service
from swarmlet.api.wire import TASKS_STOPPING, TASKS_STOPPING_SECONDS
from swarmlet.control.references import find_named
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables


class TasksStopping(FailedPrecondition):
    """Only tasks that are being stopped still use the network."""

    kind = TASKS_STOPPING


def check_unused(view: Tables, network: pb.Network) -> None:
    """Raises FailedPrecondition while a service, a task or a container needs the network."""
    name = network.spec.name
    if network.spec.ingress:
        for service in view.services:
            if networks.needs_ingress(service.spec.endpoint_spec):
                raise FailedPrecondition(
                    f"ingress network cannot be removed because service {service.spec.name} depends on it"
                )
    users = sorted(service.spec.name for service in view.services.find("network", network.id))
    if users:
        raise FailedPrecondition(f"network {name} is in use by service {users[0]}")
    tasks = view.tasks.find("network", network.id)
    for task in tasks:
        if obstacle := _why_it_stays(view, task):
            raise FailedPrecondition(f"network {name} is in use by task {_name_of(view, task)}{obstacle}")
    for task in tasks:
        raise TasksStopping(
            f"network {name} is in use by task {_name_of(view, task)}, which is still stopping"
        )
    for node in view.nodes.find("guest_network", network.id):
        standalone = next(g for g in node.description.guests if g.network_id == network.id)
        raise FailedPrecondition(
            f"network {name} is in use by container "
            f"{standalone.name or standalone.container_id or standalone.endpoint_id} "
            f"on node {node.description.hostname}"
        )


async def wait_for_stopping_tasks(store: Store, reference: str, timeout_seconds: float) -> None:
    """Returns when it is not only such tasks that keep the network, or after a minute at most."""
    with suppress(TimeoutError):
        async with asyncio.timeout(min(timeout_seconds, TASKS_STOPPING_SECONDS)):
            await store.until(lambda: not _awaits_tasks(store.view, reference))


def _awaits_tasks(view: Tables, reference: str) -> bool:
    try:
        check_unused(view, find_named(view.networks, reference))
    except SwarmletError as error:
        return isinstance(error, TasksStopping)
    return False


def _why_it_stays(view: Tables, task: pb.Task) -> str:
    """Ends the sentence about a task that waiting does not remove from the network; else empty."""
    node = view.nodes.get(task.node_id)
    if node is not None and node.status.state == pb.NODE_STATE_DOWN:
        hostname = node.description.hostname
        return f', which is down: bring that node back, or remove it with "swarmlet node rm {hostname}"'
    has_service = view.services.get(task.service_id) is not None or needs_no_service(task.service_id)
    if has_service and is_to_run(task.desired_state):
        return ", which still runs" if task.one_off else f': see "swarmlet service ps {task.service_name}"'
    return ""


def _name_of(view: Tables, task: pb.Task) -> str:
    # The name of a global service's task has the id of its node.
    name = task.name if task.slot or task.one_off or not task.service_name else task.service_name
    return f"{name} on {view.hostname(task.node_id)}" if task.node_id else name
