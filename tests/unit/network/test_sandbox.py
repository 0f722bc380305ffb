"""What one container's namespace keeps when the table changes."""

from __future__ import annotations

import random
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmlet.network import sandbox
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Upstream
from swarmlet.network.sandbox import Sandbox, SandboxSpec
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
