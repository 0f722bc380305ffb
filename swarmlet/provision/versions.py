"""The refusals of an upgrade for the versions that the nodes run."""

from collections.abc import Iterable, Sequence

from swarmlet.api import pb
from swarmlet.api.releases import (
    OLDEST_PEER,
    WAY_FORWARD,
    describe_too_old,
    parse_version,
    release_of,
    runs_too_old,
)
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.requests import warn


def refuse_downgrade(upgrades: Iterable[tuple[pb.Node, str]], hint: str) -> None:
    """Raises CliError if a node has a newer version than the one that it is to get."""
    fail_with(
        [
            f"{node.description.hostname} has the newer version {running}, and would get {new}: {hint}"
            for node, new in upgrades
            if parse_version(running := node.description.swarmlet_version) > parse_version(new)
        ]
    )


def refuse_old_nodes(nodes: Sequence[pb.Node]) -> None:
    """Raises CliError if a manager or a Ready worker is too old for this release. Warns of other workers.

    Once a manager has this release, old workers are no obstacle: the upgrade is what brings them back.
    """
    managers = [node for node in nodes if node.spec.role == pb.NODE_ROLE_MANAGER]
    has_begun = any(
        release_of(node.description.swarmlet_version) > release_of(OLDEST_PEER) for node in managers
    )
    old_nodes = list(filter(runs_too_old, nodes))
    if obstacles := [
        node
        for node in old_nodes
        if node in managers or (node.status.state == pb.NODE_STATE_READY and not has_begun)
    ]:
        raise CliError(f"{describe_too_old(obstacles)} {WAY_FORWARD} Nothing was changed.")
    if old_nodes:
        warn([f"WARNING: {describe_too_old(old_nodes)} Such a node gets no tasks until it is upgraded."])
