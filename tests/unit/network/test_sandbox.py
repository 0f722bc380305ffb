"""What one container's namespace gets, what it keeps when the table changes, and how it is let go."""

import asyncio
import random
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network import sandbox
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Upstream
from swarmlet.network.sandbox import Sandbox, SandboxSpec
from tests.sim.harness.world.clock import run_virtually
from tests.unit.network.overlaynode import Container

NODES = [IPv4Address("10.0.1.201"), IPv4Address("10.0.1.202")]


class Task(Container):
    _sync = Sandbox._sync  # type: ignore[assignment]

    async def open(self) -> None:
        self._namespace = self  # type: ignore[assignment]
        self._balancer = Mock(sync=Mock(return_value=0))


class Paths:
    """The ways back that a task's kernel has."""

    present: Sequence[IPv4Address] = ()

    def sync(self, nodes: Sequence[IPv4Address], *, verify: bool) -> int:
        self.present = nodes
        return 0


async def test_clients_stay_connected_when_their_port_no_longer_preserves_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    paths = Paths()
    monkeypatch.setattr(sandbox, "ReturnPaths", lambda address: paths)
    monkeypatch.setattr(sandbox, "ingress_filter", Mock)
    rng = random.Random(1)
    task = Task(
        Path("task"),
        make_balancer=Mock(),
        responder=Responder(rng),
        upstream=Upstream(rng=rng),
        nameservers=lambda: (),
    )
    await task.open()
    await task.sync(lambda: SandboxSpec((), IPv4Interface("10.0.1.9/24"), NODES), verify=False)

    await task.sync(SandboxSpec, verify=False)

    assert paths.present == NODES


class Parts:
    """A sandbox whose namespace, balancer and resolver are mocks."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.namespace = Mock(run=AsyncMock(side_effect=lambda work: work()))
        self.balancer = Mock(sync=Mock(return_value=0), traffic=dict)
        self.names = Mock(open=AsyncMock(), close=AsyncMock(), repair=Mock(return_value=False))
        monkeypatch.setattr(sandbox, "Namespace", lambda path: self.namespace)
        monkeypatch.setattr(sandbox, "ContainerNames", lambda *_, **__: self.names)
        self.sandbox = Sandbox(
            Path("task"),
            make_balancer=lambda: self.balancer,
            responder=Mock(),
            upstream=Mock(),
            nameservers=tuple,
        )

    def are_closed(self) -> bool:
        closers = self.names.close, self.names.release, self.balancer.close, self.namespace.close
        return all(each.call_count == 1 for each in closers) and not self.sandbox.is_open


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch) -> Parts:
    return Parts(monkeypatch)


async def test_a_sandbox_that_fails_to_open_keeps_no_reference_to_its_namespace(
    parts: Parts,
) -> None:
    parts.names.open.side_effect = FailedPrecondition("no nftables")

    with pytest.raises(FailedPrecondition):
        await parts.sandbox.open()

    assert parts.are_closed()
    assert await parts.sandbox.sync(SandboxSpec, verify=True) == {}


@pytest.mark.parametrize("is_cleared", [False, True])
async def test_the_kernels_tables_stay_unless_the_container_leaves_the_cluster(
    parts: Parts, is_cleared: bool
) -> None:
    await parts.sandbox.open()
    await parts.sandbox.open()

    await (parts.sandbox.clear if is_cleared else parts.sandbox.close)()

    assert parts.are_closed() and parts.names.open.await_count == 1
    assert parts.balancer.remove.called == parts.names.clear.called == is_cleared


async def test_ipv6_return_paths_are_maintained_once_a_port_has_preserved_ipv6_sources(
    parts: Parts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox, "ingress_filter", Mock)
    for name, repaired in (("ReturnPaths", 1), ("Ipv6ReturnPaths", 2)):
        monkeypatch.setattr(sandbox, name, Mock(**{"return_value.sync.return_value": repaired}))
    await parts.sandbox.open()

    async def repaired_paths(preserves_ipv6: bool) -> int:
        spec = SandboxSpec((), IPv4Interface("10.0.1.9/24"), NODES, preserves_ipv6=preserves_ipv6)
        return (await parts.sandbox.sync(lambda: spec, verify=True))["return_path"]

    assert [await repaired_paths(each) for each in (False, True, False)] == [1, 3, 3]


@pytest.mark.parametrize(("client_seconds", "waited"), [(0, 0.1), (1, 1.1), (60, 5)])
def test_a_server_is_awaited_until_it_has_briefly_had_no_clients(
    parts: Parts, monkeypatch: pytest.MonkeyPatch, client_seconds: float, waited: float
) -> None:
    async def story() -> float:
        clock = asyncio.get_running_loop().time
        began = clock()
        monkeypatch.setattr(sandbox, "_has_clients", lambda: clock() - began < client_seconds)
        parts.sandbox._namespace = parts.namespace
        await parts.sandbox.wait_for_connections(began + 5)
        return clock() - began

    assert run_virtually(story) == pytest.approx(waited, abs=0.05)


@pytest.mark.parametrize("has_interface", [False, True])
async def test_the_first_sync_tolerates_a_late_interface_but_fails_on_a_kernel_error(
    parts, monkeypatch, has_interface
):
    monkeypatch.setattr(sandbox, "_BALANCER_RETRY_SECONDS", 0)
    monkeypatch.setattr(sandbox, "is_here", lambda address: has_interface)
    parts.balancer.sync.side_effect = [*[sandbox.BalancerFailed("no route")] * 100, 0]
    parts.sandbox.admit("n1", IPv4Address("10.0.1.9"), None)
    await parts.sandbox.open()

    await parts.sandbox.begin(SandboxSpec)

    assert (parts.sandbox.written is None) == has_interface
