"""Finds out which networks are in use, and waits for containers that are about to leave one."""

from __future__ import annotations

import asyncio
from collections.abc import Set as AbstractSet
from contextlib import aclosing, suppress
from typing import Final

from swarmlet.api import pb
from swarmlet.control.interface import ControlInterface

LEAVING_TIMEOUT_SECONDS: Final = 60.0
"""How long the removal of a network waits for tasks of recently removed services."""
REPORT_TIMEOUT_SECONDS: Final = 10.0
"""How long it waits until the managers know which containers have left the network."""


async def networks_in_use(control: ControlInterface) -> set[str]:
    """The ids of networks that a service, a task or another container uses."""
    services = (await control.list_services(pb.ListServicesRequest())).services
    tasks = (await control.list_tasks(pb.ListTasksRequest())).tasks
    nodes = (await control.list_nodes(pb.ListNodesRequest())).nodes
    specs = [*(service.spec.task_template for service in services), *(task.spec for task in tasks)]
    used = {attachment.target for spec in specs for attachment in spec.networks}
    return used | {standalone.network_id for node in nodes for standalone in node.description.guests}


async def wait_for_former_tasks(control: ControlInterface, network_id: str) -> None:
    """Returns when no task of a removed service is on the network, or when a present service uses it.

    Also returns after LEAVING_TIMEOUT_SECONDS; control then refuses to remove the network.
    """
    services: dict[str, bool] = {}
    """By id, whether it uses the network."""
    tasks: dict[str, str] = {}
    """The services' ids, by those of the tasks on the network."""
    with suppress(TimeoutError):
        async with asyncio.timeout(LEAVING_TIMEOUT_SECONDS):
            async with aclosing(control.watch(pb.WatchRequest(kinds=["service", "task"]))) as responses:
                async for response in responses:
                    if response.snapshot:
                        services.clear()
                        tasks.clear()
                    for event in response.events:
                        _follow(event, services, tasks, network_id)
                    if any(services.values()) or services.keys() >= set(tasks.values()):
                        return


async def wait_for_report(
    control: ControlInterface, node_id: str, network_id: str, endpoints: AbstractSet[str]
) -> None:
    """Returns when the node is known to have no other containers on the network than those with `endpoints`.

    Also returns after REPORT_TIMEOUT_SECONDS; control then refuses to remove the network.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(REPORT_TIMEOUT_SECONDS):
            async with aclosing(control.watch(pb.WatchRequest(kinds=["node"]))) as responses:
                async for response in responses:
                    for node in (event.object.node for event in response.events):
                        if node.id == node_id and _standalone_on(node, network_id) <= endpoints:
                            return


def _standalone_on(node: pb.Node, network_id: str) -> set[str]:
    return {
        standalone.endpoint_id
        for standalone in node.description.guests
        if standalone.network_id == network_id
    }


def _follow(event: pb.WatchEvent, services: dict[str, bool], tasks: dict[str, str], network_id: str) -> None:
    service, task = event.object.service, event.object.task
    if event.kind == pb.CHANGE_KIND_DELETE:
        services.pop(service.id, None)
        tasks.pop(task.id, None)
    elif event.object.HasField("service"):
        services[service.id] = _is_on(service.spec.task_template, network_id)
    elif _is_on(task.spec, network_id):
        tasks[task.id] = task.service_id


def _is_on(task: pb.TaskSpec, network_id: str) -> bool:
    return any(attachment.target == network_id for attachment in task.networks)
