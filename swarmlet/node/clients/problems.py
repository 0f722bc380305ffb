"""Answers `swarmlet status` on the local socket, without loading a manager's code on any other node."""

from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.control.interface import CallOptions

if TYPE_CHECKING:
    from swarmlet.control.serving.frontend import Node


async def list_problems(
    node: Node, request: pb.ListProblemsRequest, options: CallOptions
) -> pb.ListProblemsResponse:
    """Returns the swarm's problems. A node that is no manager refuses, as it does every other read."""
    await node.control(CallOptions(may_be_stale=True)).list_networks(pb.ListNetworksRequest())
    from swarmlet.monitoring.report import report

    return await report(node, request, options)
