"""Finds out which networks are in use, and waits for containers that are about to leave one."""

from __future__ import annotations

import asyncio
from collections.abc import Set as AbstractSet
from contextlib import aclosing, suppress
from typing import Final

from swarmlet.api import pb
from swarmlet.control.interface import ControlInterface
from swarmlet.rules.services.in_use import rollback_specs

REPORT_TIMEOUT_SECONDS: Final = 10.0
"""How long a removal waits until the managers know which containers have left the network."""


async def networks_in_use(control: ControlInterface) -> set[str]:
    """The ids of networks that a service, its rollback, a task or another container uses."""
    services = (await control.list_services(pb.ListServicesRequest())).services
    tasks = (await control.list_tasks(pb.ListTasksRequest())).tasks
    nodes = (await control.list_nodes(pb.ListNodesRequest())).nodes
    specs = [*(service.spec.task_template for service in services), *(task.spec for task in tasks)]
    specs += (spec.task_template for service in services for spec in rollback_specs(service))
    used = {attachment.target for spec in specs for attachment in spec.networks}
    return used | {standalone.network_id for node in nodes for standalone in node.description.guests}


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
                        if node.id == node_id and _standalone_endpoint_ids(node, network_id) <= endpoints:
                            return


def _standalone_endpoint_ids(node: pb.Node, network_id: str) -> set[str]:
    return {
        standalone.endpoint_id
        for standalone in node.description.guests
        if standalone.network_id == network_id
    }
