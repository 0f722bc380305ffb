"""A real `KernelDataplane` on fake overlays, ports and sandboxes, which a test can make fail."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from typing import Any

import pytest

from swarmlet.api import networks, pb
from swarmlet.api.errors import NotFound
from swarmlet.network import dataplane, sandboxes
from swarmlet.network.balancer.nftables import NftablesBalancer
from swarmlet.network.dataplane import KernelDataplane
from swarmlet.network.diagnostics import probes
from swarmlet.network.overlay.frame_filter import Senders
from swarmlet.network.overlay_spec import Difference, EncryptionKeys, OverlayFailed, OverlaySpec, Repairs
from swarmlet.network.proxy.server import PortProxy
from swarmlet.network.sandbox import Sandbox
from swarmlet.network.table import EndpointTable
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, BalancerFailed
from swarmlet.network.watch import NamespaceWatch, Scope
from tests.unit.network.endpoints import make_endpoint, make_network, make_service

ADDRESS = IPv4Interface("10.0.1.9/24")
OPTIONS = {networks.ENGINE_TASK_OPTION: "t1"}


@dataclass
class FakeOverlays:
    refuses: str = ""
    updates_peers: bool = False
    specs: Sequence[OverlaySpec] = ()
    keys: EncryptionKeys | None = None
    plugged: set[str] = field(default_factory=set)
    data_path: tuple[IPv4Address | None, int] = (None, 1500)
    syncs: asyncio.Event = field(default_factory=asyncio.Event)
    senders: Senders | None = None
    host_addresses: Sequence[str] = ()
    remembered_vteps: Sequence[IPv4Address] = ()

    async def admit(self, senders: Senders | None) -> None:
        self.senders = senders

    async def sync_filter(self) -> int:
        return 0

    async def filter_status(self) -> tuple[int, str]:
        return 0, ""

    async def sync(
        self,
        specs: Sequence[OverlaySpec],
        *,
        underlay: object = None,
        keys: EncryptionKeys | None = None,
        verify: bool = True,
        only: object = None,
    ) -> Repairs:
        self.syncs.set()
        self.keys = keys
        if self.refuses:
            raise OverlayFailed(self.refuses)
        self.specs = specs
        return Repairs(drift={"fdb": 1} if verify else {})

    async def update_peers(self, specs: Sequence[OverlaySpec], network_ids: set[str], keys: object) -> bool:
        return self.updates_peers

    def watches(self) -> list[NamespaceWatch]:
        """Returns a watch without a namespace, which reports a change at every poll."""
        return [NamespaceWatch(Path("/nonexistent"), Scope())]

    def forget_mtus(self) -> None:
        return

    def use_data_path(self, source: IPv4Address | None, mtu: int) -> None:
        self.data_path = source, mtu

    async def mtu(self, spec: OverlaySpec) -> int:
        return self.data_path[1] - 50

    async def compare(self, specs: Sequence[OverlaySpec]) -> dict[str, list[Difference]]:
        return {spec.network_id: [Difference("fdb", "no FDB entry")] for spec in specs}

    async def attach(self, network_id: str, mac: str) -> str:
        if network_id not in {spec.network_id for spec in self.specs}:
            raise NotFound(f"no network {network_id}")
        self.plugged.add(mac)
        return "swl1"

    async def detach(self, network_id: str, mac: str) -> None:
        self.plugged.discard(mac)

    async def close(self) -> None:
        return


class FakePorts:
    repaired = 0
    uses_kernel = True
    namespace = None
    has_waiting_ports = False

    def __init__(self, node_id: str, attach: object, embedded: PortProxy, reservation: object) -> None:
        self.embedded = embedded
        self.reservation = reservation

    async def start(self, balancer: str) -> None:
        return

    async def resume(self, table: EndpointTable | None) -> None:
        return

    def watches(self) -> list[NamespaceWatch]:
        return []

    async def repair_host(self) -> int:
        return 0

    def errors(self) -> list[str]:
        return []

    async def sync(self, table: EndpointTable, *, verify: bool) -> int:
        return self.repaired if verify else 0

    async def apply(self, table: EndpointTable) -> None:
        return

    async def traffic(self, table: EndpointTable) -> Mapping[tuple[str, str], Traffic]:
        return {("web", "80/tcp"): Traffic(connections=7)}

    async def remove(self) -> None:
        return

    async def close(self) -> None:
        return


@dataclass
class Node:
    """A node's state directory and overlays, which outlive its data planes."""

    directory: Path
    overlays: FakeOverlays = field(default_factory=FakeOverlays)
    planes: list[KernelDataplane] = field(default_factory=list)

    @property
    def state(self) -> Path:
        return self.directory / "attachments.json"

    async def plane(
        self,
        standalone_changed: Callable[[], None] = lambda: None,
        *,
        without_encryption: str = "",
        remembered: EndpointTable | None = None,
        **options: Any,
    ) -> KernelDataplane:
        """Closes earlier data planes and starts a new one, as a restart of the daemon does."""
        for previous in self.planes:
            await previous.close()
        plane = KernelDataplane(
            node_id="here",
            address=IPv4Address("192.168.0.1"),
            state=self.state,
            make_balancer=NftablesBalancer,
            ports=PortProxy("127.0.0.1"),
            rng=random.Random(1),
            overlays=self.overlays,  # type: ignore[arg-type]
            plugins=self.directory / "plugins",
            standalone_changed=standalone_changed,
            without_encryption=without_encryption,
            **options,
        )
        await plane.start(remembered)
        self.planes.append(plane)
        return plane

    async def attached(self, plane: KernelDataplane) -> None:
        """Creates the engine's network and the endpoint `e1` on it."""
        await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})
        await plane.driver.attach("engine1", "e1", ADDRESS, OPTIONS)

    async def join(self, plane: KernelDataplane) -> str:
        return await plane.driver.join("e1", self.directory / "sandbox")


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(dataplane, "PublishedPorts", FakePorts)
    monkeypatch.setattr(dataplane, "REPAIR_SECONDS", 0.05)
    # Nobody is there to answer, and raw sockets would need root.
    monkeypatch.setattr(probes, "ROUNDS_SECONDS", (0.01,))
    monkeypatch.setattr(probes, "echo_socket", lambda version=4: probes.dns_socket())
    node = Node(tmp_path)
    yield node
    for plane in node.planes:
        await plane.close()


def make_table() -> EndpointTable:
    nodes = {
        n: pb.NodeAddress(node_id=n, address=f"192.168.0.{i}") for i, n in enumerate(("here", "there"), 1)
    }
    return EndpointTable(
        [make_service(make_endpoint("t1", "there", "10.0.1.5"))], {"n1": make_network()}, nodes
    )


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class Container(Sandbox):
    """A fake sandbox whose sync fails for lack of an interface until `is_up` is set."""

    is_up = False
    name = "nftables"

    async def open(self) -> None:
        self._namespace = self  # type: ignore[assignment]
        self._balancer = self  # type: ignore[assignment]

    async def run[T](self, work: Callable[[], T]) -> T:
        return await asyncio.to_thread(work)

    def _sync(self, balancer: object, desired: object, *, verify: bool) -> Mapping[str, int]:
        if not self.is_up:
            raise BalancerFailed("no interface")
        return {}

    async def close(self) -> None:
        return


class DriftingContainer(Container):
    """A fake sandbox in which every verifying sync finds drift."""

    is_up = True

    def _sync(self, balancer: object, desired: object, *, verify: bool) -> Mapping[str, int]:
        return {"service": 2, "return_path": 0, "names": 1} if verify else {}

    async def called(self) -> Mapping[Address, Traffic]:
        return {IPv4Address("10.0.1.2"): Traffic(connections=2)}


async def plane_with_container(
    node: Node, monkeypatch: pytest.MonkeyPatch, kind: type[Container]
) -> KernelDataplane:
    """Returns a data plane that one container of class `kind` has joined."""
    monkeypatch.setattr(sandboxes, "Sandbox", kind)
    monkeypatch.setattr(sandboxes, "is_sandbox", lambda path: True)
    plane = await node.plane()
    await plane.apply(make_table())
    await node.attached(plane)
    await node.join(plane)
    (sandbox,) = plane._sandboxes._by_path.values()
    await until(lambda: sandbox.is_open and sandbox.is_beginning is not kind.is_up)
    return plane


async def plane_with_drift(node: Node, monkeypatch: pytest.MonkeyPatch) -> KernelDataplane:
    """Returns a data plane with drift in its container and ports, and without periodic repairs."""
    monkeypatch.setattr(dataplane, "REPAIR_SECONDS", 1000.0)
    monkeypatch.setattr(FakePorts, "repaired", 3)
    return await plane_with_container(node, monkeypatch, DriftingContainer)
