"""Which releases may run beside this one, and the way forward for older ones.

This is only about running programs: what any release has stored still opens.
"""

import functools
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from packaging.version import Version

if TYPE_CHECKING:
    from swarmlet.api import pb

OLDEST_PEER = "0.12"
"""The oldest release whose daemons may be in a swarm with this one."""
OLDEST_PEER_COMMIT = "13a8ae99"
WAY_FORWARD = (
    f'First upgrade all nodes to Swarmlet {OLDEST_PEER} (commit {OLDEST_PEER_COMMIT}) with its "swarmlet '
    'node upgrade". Demote a manager that will not return.'
)


@functools.lru_cache
def parse_version(text: str) -> Version:
    """Parses a version without its commit's hash, which has no order. An unknown version is 0."""
    try:
        return Version(re.sub(r"[+.]g[0-9a-f]+$", "", text))
    except ValueError:
        return Version("0")


def release_of(version: str) -> tuple[int, ...]:
    """Returns the major and minor number of a version."""
    return parse_version(version).release[:2]


@functools.lru_cache
def is_too_old(version: str) -> bool:
    """Whether a version is known, and of a release before the oldest peer."""
    return (0,) < release_of(version) < release_of(OLDEST_PEER)


def runs_too_old(node: pb.Node) -> bool:
    """Whether the version that the node has last reported is too old."""
    return is_too_old(node.description.swarmlet_version)


def describe_too_old(nodes: Iterable[pb.Node]) -> str:
    """Returns a sentence that names the nodes with their releases."""
    names = sorted(
        f"{node.description.hostname or node.id} runs Swarmlet "
        + ".".join(map(str, release_of(node.description.swarmlet_version)))
        for node in nodes
    )
    return f"{', '.join(names)}, and this release works only beside {OLDEST_PEER} or newer."
