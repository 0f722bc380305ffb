import socket
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

import aiohttp
import psutil
import pytest

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.node.metrics.server import serving_metrics
from swarmlet.node.swarm import SwarmNode
from tests.freeport import free_port


@dataclass
class Shown:
    """A daemon that is in no swarm unless a test says so."""

    told: pb.SwarmInfoResponse = field(default_factory=pb.SwarmInfoResponse)
    swarm: SwarmNode | None = None
    state_dir: Path = Path("/")

    def info(self) -> pb.SwarmInfoResponse:
        return self.told


@dataclass
class Connected:
    is_connected: bool


@pytest.fixture
def address() -> str:
    return f"127.0.0.1:{free_port()}"


async def fetched(url: str) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        return response.status, await response.text()


async def test_a_daemon_without_a_swarm_exports_build_disk_and_process_metrics(address: str) -> None:
    async with serving_metrics(address, Shown()):
        status, output = await fetched(f"http://{address}/metrics")

    assert status == 200
    assert f'swarmlet_build_info{{version="{__version__}"}} 1.0' in output
    assert "swarmlet_state_disk_free_bytes " in output
    assert "process_resident_memory_bytes" in output


async def test_healthz_fails_with_the_daemons_error(address: str) -> None:
    daemon = Shown()
    async with serving_metrics(address, daemon):
        well = await fetched(f"http://{address}/healthz")
        daemon.told.error = "this node was removed"
        ill = await fetched(f"http://{address}/healthz")

    assert well == (200, "ok\n")
    assert ill == (503, "this node was removed\n")


async def test_readyz_succeeds_only_with_a_session_to_a_leader(address: str) -> None:
    daemon, node = Shown(), Connected(False)
    async with serving_metrics(address, daemon):
        alone = await fetched(f"http://{address}/readyz")
        daemon.swarm = cast(SwarmNode, node)
        cut_off = await fetched(f"http://{address}/readyz")
        node.is_connected = True
        ready = await fetched(f"http://{address}/readyz")

    assert alone == (503, "this node is not part of a swarm\n")
    assert cut_off == (503, "this node has no session with a leader of its swarm\n")
    assert ready == (200, "ok\n")


async def test_a_locked_manager_reports_what_it_waits_for(address: str) -> None:
    daemon = Shown(pb.SwarmInfoResponse(local_node_state=pb.LOCAL_NODE_STATE_LOCKED))
    async with serving_metrics(address, daemon):
        status, output = await fetched(f"http://{address}/readyz")

    assert (status, output) == (503, 'this manager is locked: run "swarmlet swarm unlock"\n')


async def test_no_port_is_opened_without_a_metrics_address() -> None:
    before = set(psutil.Process().net_connections())

    async with serving_metrics("", Shown()):
        assert set(psutil.Process().net_connections()) <= before


@pytest.mark.parametrize(
    "address", ["9323", "127.0.0.1", "127.0.0.1:", "127.0.0.1:0", "127.0.0.1:99999", ":1:2"]
)
async def test_an_invalid_address_is_refused_with_the_expected_format(address: str) -> None:
    with pytest.raises(InvalidArgument, match=r"^invalid --metrics-addr .*: expected HOST:PORT"):
        async with serving_metrics(address, Shown()):
            pass


async def test_the_error_for_a_port_in_use_names_the_flag() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as holder:
        port = holder.getsockname()[1]
        with pytest.raises(
            FailedPrecondition,
            match=rf"^cannot serve metrics on 127.0.0.1:{port}: Address already in use; .* --metrics-addr$",
        ):
            async with serving_metrics(f"127.0.0.1:{port}", Shown()):
                pass
