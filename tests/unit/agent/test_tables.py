"""The agent's saved copy of the endpoint table."""

import asyncio
import threading
from pathlib import Path

import pytest

from swarmlet.agent.task_store import TableFile
from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.network.table import EndpointTable
from tests.simulated import NoProxy, SimulatedRuntime
from tests.unit.agent.fakes import TIMEOUT_SECONDS, FakeManager, an_agent

TABLE = EndpointTable(
    [pb.ServiceEndpoints(service_id="s", service_name="web")],
    {"n": pb.Network(id="n")},
    {"one": pb.NodeAddress(node_id="one", address="192.0.2.1")},
    nodes_without_overlays={},
)


class _Listening(NoProxy):
    def __init__(self) -> None:
        self.tables: list[EndpointTable] = []

    async def apply(self, table: EndpointTable) -> None:
        self.tables.append(table)


def test_a_saved_table_is_loaded_only_during_the_same_boot(tmp_path: Path) -> None:
    TableFile(tmp_path / "endpoints", "boot-1").save(TABLE)

    assert TableFile(tmp_path / "endpoints", "boot-1").load() == TABLE
    assert TableFile(tmp_path / "endpoints", "boot-2").load() is None
    assert TableFile(tmp_path / "none", "boot-1").load() is None


@pytest.mark.parametrize("content", [b"", b"\x06boot-1\xff\xff", b"\xff", b"\x06boot-"])
def test_a_damaged_table_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "endpoints").write_bytes(content)

    assert TableFile(tmp_path / "endpoints", "boot-1").load() is None


def test_a_failed_write_of_the_table_file_raises_no_error(tmp_path: Path) -> None:
    file = TableFile(tmp_path / "missing" / "endpoints", "boot-1")

    file.save(TABLE)

    assert file.load() is None


async def test_the_saved_table_is_applied_only_if_no_manager_is_reachable(
    tmp_path: Path,
) -> None:
    tables = TableFile(tmp_path / "endpoints", "boot-1")
    manager, network = FakeManager(), _Listening()
    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network, tables=tables):
        manager.assign(
            complete=True,
            services=TABLE.services,
            networks=TABLE.networks.values(),
            nodes=TABLE.nodes.values(),
        )
        await manager.until(lambda: manager.applied == [1])
    assert network.tables == [TABLE]

    manager, network = FakeManager(), _Listening()
    manager.error = Unavailable("nobody there")
    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network, tables=tables):
        await manager.until(lambda: manager.attempts == 3)
        assert network.tables == [TABLE]
        manager.error = None
        manager.assign(complete=True)
        await manager.until(lambda: manager.applied == [1])
    assert network.tables == [TABLE, EndpointTable([], {}, {}, nodes_without_overlays={})]

    manager, network = FakeManager(), _Listening()
    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network, tables=tables):
        manager.assign(complete=True, services=TABLE.services)
        await manager.until(lambda: manager.applied == [1])
    assert network.tables == [EndpointTable(TABLE.services, {}, {}, nodes_without_overlays={})]


class _SlowMemory:
    def __init__(self) -> None:
        self.saving, self.go_on = threading.Event(), threading.Event()
        self.saved: list[EndpointTable] = []

    def load(self) -> EndpointTable | None:
        return None

    def save(self, table: EndpointTable) -> None:
        self.saving.set()
        self.go_on.wait(TIMEOUT_SECONDS)
        self.saved.append(table)


async def test_overlay_keys_reach_the_network_but_are_never_written_to_disk(tmp_path: Path) -> None:
    keys = pb.OverlayKeys(keys=[pb.OverlayKey(clock=1, secret=b"the overlay's secret")], primary=1)
    tables = TableFile(tmp_path / "endpoints", "boot-1")
    manager, network = FakeManager(), _Listening()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network, tables=tables):
        manager.assign(complete=True, overlay_keys=keys)
        manager.assign(services=TABLE.services)
        await manager.until(lambda: 2 in manager.applied)
        assert network.tables[-1].overlay_keys == keys
        manager.assign(overlay_keys=pb.OverlayKeys())
        await manager.until(lambda: 3 in manager.applied)
        assert network.tables[-1].overlay_keys is None

    assert "secret" not in repr(network.tables)
    for file in tmp_path.rglob("*"):
        assert not file.is_file() or b"the overlay's secret" not in file.read_bytes()


async def test_stopping_the_agent_waits_until_the_table_is_saved(tmp_path: Path) -> None:
    manager, tables = FakeManager(), _SlowMemory()
    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, tables=tables) as agent:
        manager.assign(complete=True, services=TABLE.services)
        assert await asyncio.to_thread(tables.saving.wait, TIMEOUT_SECONDS)

        stopping = asyncio.create_task(agent.stop())
        done, _ = await asyncio.wait({stopping}, timeout=0.1)
        tables.go_on.set()
        await stopping

    assert not done
    assert tables.saved == [EndpointTable(TABLE.services, {}, {}, nodes_without_overlays={})]


class _Refusing(NoProxy):
    async def apply(self, table: EndpointTable) -> None:
        raise OSError(12, "no memory")


async def test_the_agent_continues_if_the_saved_table_cannot_be_applied(tmp_path: Path) -> None:
    tables = TableFile(tmp_path / "endpoints", "boot-1")
    tables.save(TABLE)
    manager = FakeManager()
    manager.error = Unavailable("nobody there")

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, _Refusing(), tables=tables):
        await manager.until(lambda: manager.attempts == 3)


def test_the_routes_that_0_11_has_saved_are_loaded_without_its_encodings(tmp_path: Path) -> None:
    tables = TableFile(tmp_path / "endpoints", "boot-1")
    encoded = [pb.Route(host="_.a.test", target_port=80), pb.Route(host="_.a.test")]
    tables.save(EndpointTable([pb.ServiceEndpoints(service_id="s", routes=encoded)], {}, {}))

    table = tables.load()

    service = pb.ServiceEndpoints(service_id="s", routes=[pb.Route(host="*.a.test", target_port=80)])
    assert table == EndpointTable([service], {}, {})
