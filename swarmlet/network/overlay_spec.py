"""The specs, results and errors of this node's overlays. Plain values."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface
from typing import NamedTuple

from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.networks import VXLAN_PORT
from swarmlet.network.virtual_services import Address

type Interface = IPv4Interface | IPv6Interface


def mac_of(address: IPv4Address) -> str:
    """The MAC address of the container with this address: 02:42 and its bytes. IPv6 does not change it."""
    return f"02:42:{address.packed.hex(':')}"


class OverlayFailed(FailedPrecondition):
    """The kernel refused something. The text names the network and what was tried.

    Changes made before that stay; the next sync starts from what the kernel has.
    """


class OverlayUnsupported(OverlayFailed):
    """This machine or process cannot have overlays at all. The text says why."""


@dataclass(frozen=True)
class OverlayPeer:
    """A container of another node. One with an IPv4 and an IPv6 address is two peers."""

    address: Address
    mac: str
    """Lower case, with colons."""
    vtep: IPv4Address
    """Where its node receives VXLAN packets."""


@dataclass(frozen=True)
class EncryptionKeys:
    """The cluster's keys, from which nodes derive the keys for packets."""

    primary: int
    """The clock of the key to send with."""
    secrets: Mapping[int, bytes] = field(repr=False)
    """Clock -> 32 bytes, for all keys that packets may be encrypted with."""


class KeyUse(NamedTuple):
    """What the cluster's leader needs to know of a node's keys before it changes them."""

    newest: int = 0
    """Clock of the newest key that packets can be received with; 0: none."""
    worn: int = 0
    """Clock of the key with which half of all possible packets have been sent; 0: none."""


@dataclass(frozen=True)
class OverlaySpec:
    """One cluster network on this node."""

    network_id: str
    vni: int
    """1 to 2^24 - 1. A change recreates the network: its attachments are lost."""
    gateways: frozenset[Interface] = frozenset()
    """The network's own addresses with prefix length, one per subnet. Every node has them on its bridge."""
    peers: frozenset[OverlayPeer] = frozenset()
    """All containers on other nodes, also those that start or drain."""
    mtu: int = 0
    """Of the containers' interfaces; 0: what the underlay's routes to the peers carry."""
    encrypted: bool = False
    """Its packets to other nodes travel inside ESP, or not at all."""
    attachments: frozenset[str] = frozenset()
    """The MAC addresses (as `mac_of`) of this node's containers. Other attachments are removed as leftovers,
    unless this process made them; those stay until they are detached."""
    port: int = VXLAN_PORT
    """UDP, the same on all nodes; encrypted networks have their own. A change recreates the network too."""


@dataclass(frozen=True)
class Repairs:
    """The repairs that one sync of the overlays has made."""

    changed: int = 0
    """How many things were made, changed or removed as requested, leftovers included."""
    drift: Mapping[str, int] = field(default_factory=dict)
    """Kind -> how many things were repaired that other programs had changed, added or removed since the last
    sync. A device that was recreated counts once, without what was on it. Kinds: `namespace`, `bridge`,
    `vxlan`, `port`, `setting`, `address`, `fdb`, `neighbour`, `bridge_fdb`, and for all encrypted networks
    together `xfrm_policy`, `xfrm_state` and `firewall`."""
    lost: frozenset[tuple[str, str]] = frozenset()
    """(Network id, MAC) of attachments whose interface is gone, or was not made yet. A running container
    among them is cut off from that network until it is plugged in again."""

    def __add__(self, other: Repairs) -> Repairs:
        drift = Counter(self.drift)
        drift.update(other.drift)
        return Repairs(self.changed + other.changed, dict(drift), self.lost | other.lost)


@dataclass(frozen=True)
class Difference:
    """One difference between the kernel's state and the desired state, as shown to users."""

    kind: str
    """As in Repairs.drift, or `attachment`."""
    text: str
    """"no FDB entry for 02:42:0a:00:01:05 (10.0.1.5) to 192.168.0.12"."""
