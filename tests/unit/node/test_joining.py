"""What a joining node records of the manager's response."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from swarmlet.api import pb
from swarmlet.node import joining
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host import advertise
from swarmlet.transport.addresses import split_address


@pytest.mark.parametrize("observed", ["192.0.2.7", "2001:db8::7"])
async def test_a_node_that_cannot_choose_an_address_advertises_the_one_the_manager_saw(observed, monkeypatch):
    identity = SimpleNamespace(node_id="node", cluster_id="cluster")
    response = pb.IssueCertificateResponse(observed_address=observed)
    monkeypatch.setattr(joining, "join", AsyncMock(return_value=(identity, response)))
    monkeypatch.setattr(advertise, "_host_addresses", list)
    config = DaemonConfig(Path("/state"), Path("/socket"), listen_addr="[::]:2400")

    _, membership, _ = await joining.request_identity(pb.SwarmJoinRequest(), config)

    assert split_address(membership.advertise_addr) == (observed, 2400)
