"""Tests of reapplying and taking over published ports, for both nftables and IPVS."""

from __future__ import annotations

import pytest

from swarmlet.api import pb
from swarmlet.network.virtual_services import BalancerFailed
from tests.network.mesh import Mesh
from tests.network.namespace_hosts import again

PORT = 8080


async def test_syncing_the_same_state_again_changes_nothing(built: Mesh) -> None:
    ports = [
        built.port(PORT, "red", "green", preserves_source=True),
        built.port(PORT, protocol=pb.PORT_PROTOCOL_UDP, host_address="127.0.0.1"),
        built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_SCTP),
    ]
    await built.publish(*ports)

    for verify in (False, True):
        assert set((await built.publish(*ports, verify=verify)).values()) == {0}
        assert built.sync_return_paths(built.tasks["red"], verify=verify) == 0


async def test_a_new_daemon_adopts_the_kernel_state_of_a_killed_one(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red"), built.port(PORT + 1, "red"))
    with built.client.connect(built.address_of("one"), PORT) as held:
        assert again(held)[0] == "red"
        built.attached.clear()
        built.replace_daemon("one")

        repaired = await built.publish(built.port(PORT, "green", draining=["red"]))

        assert again(held)[0] == "red"
    assert built.client.send_request(built.address_of("one"), PORT)[0] == "green"
    assert built.attached == []
    assert repaired["one"] == 0
    with pytest.raises(ConnectionRefusedError):
        built.client.connect(built.address_of("one"), PORT + 1)


async def refuse(network_id: str, mac: str) -> str:
    raise BalancerFailed(f"no network {network_id}")
