"""What keeps a network from being removed, and the wait for tasks that are about to leave it."""

import asyncio
from contextlib import suppress

from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.taskstate import is_to_run
from swarmlet.api.wire import TASKS_STOPPING
from swarmlet.control.references import find_named
from swarmlet.rules.tasks.stop_settings import grace_period_ns, request_wait_ns
from swarmlet.store.in_use import describe_other_user, describe_rollback, describe_task, name_of
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables

_OVERDUE_SECONDS = 60.0


class TasksStopping(FailedPrecondition):
    """Only tasks that are being stopped still use the network."""

    kind = TASKS_STOPPING


def check_unused(view: Tables, network: pb.Network) -> None:
    """Raises FailedPrecondition while a service, its rollback, a task or a container needs the network."""
    name = network.spec.name
    if network.spec.ingress:
        for service in view.services:
            if _needs_ingress(service.spec):
                raise FailedPrecondition(
                    f"ingress network cannot be removed because service {service.spec.name} depends on it"
                )
    users = sorted(service.spec.name for service in view.services.find("network", network.id))
    if users:
        raise FailedPrecondition(f"network {name} is in use by service {users[0]}")
    if network.spec.ingress:
        user = describe_rollback(view, view.services, _needs_ingress)
    else:
        user = describe_other_user(view, ("network", network.id))
    if user:
        raise FailedPrecondition(f"network {name} is in use by {user}")
    tasks = view.tasks.find("network", network.id)
    for task in tasks:
        if user := _describe_lasting(view, task):
            raise FailedPrecondition(f"network {name} is in use by {user}")
    for task in tasks:
        raise TasksStopping(
            f"network {name} is in use by task {name_of(view, task)}, which is still stopping"
        )
    for node in view.nodes.find("guest_network", network.id):
        standalone = next(g for g in node.description.guests if g.network_id == network.id)
        raise FailedPrecondition(
            f"network {name} is in use by container "
            f"{standalone.name or standalone.container_id or standalone.endpoint_id} "
            f"on node {node.description.hostname}"
        )


async def wait_for_stopping_tasks(store: Store, reference: str, timeout_seconds: float) -> None:
    """Waits while only stopping tasks block the network's removal, until their kill is well overdue."""
    if not _awaits_tasks(store.view, reference):
        return
    tasks = store.view.tasks.find("network", find_named(store.view.networks, reference).id)
    stop_seconds = max(request_wait_ns(task) + grace_period_ns(task) for task in tasks) / 1e9
    with suppress(TimeoutError):
        async with asyncio.timeout(min(timeout_seconds, stop_seconds + _OVERDUE_SECONDS)):
            await store.until(lambda: not _awaits_tasks(store.view, reference))


def _awaits_tasks(view: Tables, reference: str) -> bool:
    """Whether the network's removal is blocked by tasks that are still stopping."""
    try:
        check_unused(view, find_named(view.networks, reference))
    except SwarmletError as error:
        return isinstance(error, TasksStopping)
    return False


def _describe_lasting(view: Tables, task: pb.Task) -> str:
    """Describes a task that will keep using the network, with the remedy; empty if it is about to stop."""
    node = view.nodes.get(task.node_id)
    if node is not None and node.status.state == pb.NODE_STATE_DOWN:
        return (
            f"task {name_of(view, task)}, which is down: bring that node back, "
            f'or remove it with "swarmlet node rm {node.description.hostname}"'
        )
    return describe_task(view, task) if is_to_run(task.desired_state) else ""


def _needs_ingress(spec: pb.ServiceSpec) -> bool:
    return networks.needs_ingress(spec.endpoint_spec)
