"""What the nodes of earlier releases can do, where no feature level says so."""

from __future__ import annotations

import re

from swarmlet.api import pb


def announces_restarts(node: pb.Node) -> bool:
    """Whether its version tells the leader before it stops, and as a leader honours that: 0.2 and newer."""
    return version_key(node.description.swarmlet_version) >= (0, 2)


def finds_outages(node: pb.Node) -> bool:
    """Whether its version, as a leader, tries which services a drain leaves down: 0.9 and newer."""
    return version_key(node.description.swarmlet_version) >= (0, 9)


def version_key(text: str) -> tuple[int, ...]:
    """Parses a version into a sort key: the release's numbers, then the commit's. The default is 0.1."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)(?:\+(\d+)\.)?", text)
    return tuple(int(number or 0) for number in match.groups()) if match else (0, 1, 0, 0)
