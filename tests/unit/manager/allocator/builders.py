"""Builds attachable networks and the nodes attached to them."""

from typing import Any

from swarmlet.api import networks, pb
from tests.builders import a_node
from tests.unit.manager.stored_networks import an_overlay


def an_attachable(name: str = "front", *subnets: str, **fields: Any) -> pb.Network:
    return an_overlay(name, *subnets, attachable=True, **fields)


def an_attached_node(hostname: str = "node", **fields: Any) -> pb.Node:
    node = a_node(hostname, **fields)
    node.description.engine.runtime = networks.ATTACHED_RUNTIME
    return node
