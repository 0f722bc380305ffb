"""How a node sets up its network and applies endpoint tables."""

import asyncio
import os
import resource
import socket
from pathlib import Path

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host.networks import require_balancer
from swarmlet.node.process.openfiles import OPEN_FILES
from tests.freeport import free_port
from tests.unit.network.servers import HOST, Server, a_table, eventually, get
from tests.unit.node.host.node_networks import a_network


def is_open(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex((HOST, port)) == 0


@pytest.mark.parametrize(
    ("runtime", "user", "reason"),
    [("process", 0, "with --runtime process"), ("auto", 1000, "the daemon does not run as root")],
)
async def test_a_balancer_that_cannot_work_is_refused(runtime, user, reason, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: user)

    with pytest.raises(FailedPrecondition, match=f"cannot use --balancer ipvs: {reason}"):
        await require_balancer(DaemonConfig(tmp_path, tmp_path / "socket", runtime=runtime, balancer="ipvs"))


async def test_a_worker_without_an_engine_may_have_thousands_of_connections_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = {resource.RLIMIT_NOFILE: (1024, 524288)}
    monkeypatch.setattr(resource, "getrlimit", limits.__getitem__)
    monkeypatch.setattr(resource, "setrlimit", limits.__setitem__)
    network = a_network(tmp_path)

    await network.start()

    assert limits[resource.RLIMIT_NOFILE] == (OPEN_FILES, 524288)
    await network.close()


async def test_a_port_is_published_even_if_apply_is_cancelled(tmp_path: Path) -> None:
    network = a_network(tmp_path)
    server, port = await Server("web").start(), free_port()
    reported = asyncio.create_task(network.apply(a_table(port, server.endpoint())))
    await asyncio.sleep(0)

    reported.cancel()

    with pytest.raises(asyncio.CancelledError):
        await reported
    await eventually(lambda: is_open(port))
    assert await get(port) == b"web"
    await network.close()
    await server.kill()
