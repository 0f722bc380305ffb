"""The agent keeps a router's configuration file current, and detects when the router has loaded it."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.api import pb
from swarmlet.https.agent import instance, routers
from swarmlet.https.agent.config import credentials_in
from swarmlet.https.agent.routers import REQUESTS_SECONDS, START_SECONDS, WRITE_AGAIN_SECONDS, Routers
from swarmlet.runtime.base import TaskFailed
from swarmlet.runtime.task_files import ROUTER_DIRECTORY, TaskFiles
from swarmlet.util.task_set import cancel
from tests.builders import NOW
from tests.certificates import DAY, a_leaf
from tests.sim.harness.world.clock import run_virtually
from tests.unit.https.agent.builders import a_router, table, with_leaves
from tests.unit.https.agent.router_metrics import metrics
from tests.unit.network.reachability import HERE, THERE


class Traefik:
    """A router's task: its controller, and the program that reads the file."""

    def __init__(self, directory):
        self.file = directory / ROUTER_DIRECTORY / routers.FILE_NAME
        self.file.parent.mkdir()
        self.reads_file = True
        self.loaded = ""
        self.had_file_at_start = False
        self.connections = set()
        self.counted = None
        self.namespace = Path("namespace")
        self.ended = asyncio.Event()

    async def start(self):
        self.had_file_at_start = self.file.exists()

    async def wait(self):
        await self.ended.wait()

    def network_namespace(self):
        return self.namespace

    async def has_marker(self, marker):
        if self.reads_file and self.file.exists():
            self.loaded = self.file.read_text()
        return marker in self.loaded

    async def peers(self):
        return self.connections

    async def metrics(self):
        return self.counted

    def credentials(self):
        certificates, thumbprint = credentials_in(self.loaded)
        return sorted(certificates), thumbprint


@pytest.fixture
def traefik(monkeypatch, tmp_path):
    traefik = Traefik(tmp_path)

    @asynccontextmanager
    async def entered(*_):
        yield traefik

    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(instance, "entered", entered)
    monkeypatch.setattr(TaskFiles, "directory_of", lambda *_: tmp_path)
    # Virtual time would not wait for a thread.
    monkeypatch.setattr(asyncio, "to_thread", at_once)
    return traefik


def with_certificates(*names, complete=False, **fields):
    pairs = [pb.KeyPair(fingerprint=name, chain_pem=name, key_pem=b"key") for name in names]
    return pb.Assignments(complete=complete, router={"certificates": pairs, "thumbprint": "thumb", **fields})


def told():
    made = Routers()
    made.take(with_certificates("first", complete=True), table())
    return made


async def seconds_of(awaitable):
    began = asyncio.get_running_loop().time()
    async with asyncio.timeout(3600):
        await awaitable
    return asyncio.get_running_loop().time() - began


def test_a_router_starts_with_its_routes_and_follows_routes_and_certificates(traefik):
    async def story():
        node = told()
        async with node.running(a_router(), traefik):
            assert traefik.had_file_at_start and THERE in traefik.loaded

            node.take(with_certificates("second"), table(pb.ENDPOINT_STATE_DRAINING))
            await node.applied()
            assert HERE in traefik.loaded and THERE not in traefik.loaded
            assert traefik.credentials() == (["first", "second"], "thumb")

            node.take(with_certificates(removed_fingerprints=["first"]), table())
            await node.applied()
            assert traefik.credentials() == (["second"], "thumb")

            node.take(pb.Assignments(complete=True), table())
            await node.applied()
            assert traefik.credentials() == ([], "")

    run_virtually(story)


def test_an_expiring_certificate_is_replaced_by_a_valid_one_without_a_new_assignment(traefik):
    async def story():
        now = Mock(return_value=NOW)
        node = Routers(now=now)
        assignments = with_leaves(a_leaf("a.test", "b.test", start=NOW, days=1), a_leaf("a.test", start=NOW))
        old, new = (pair.chain_pem for pair in assignments.router.certificates)
        node.take(assignments, table())
        async with node.running(a_router(), traefik):
            # The last step is that of a clock that is corrected.
            for days, chains in ((0, [old, new]), (2, [new]), (100, [old, new]), (2, [new])):
                now.return_value = NOW + days * DAY
                await asyncio.sleep(routers.EXPIRY_CHECK_SECONDS + 1)
                assert traefik.credentials()[0] == sorted(chains)

    run_virtually(story)


def test_a_table_that_changes_no_route_is_not_written_again(traefik):
    async def story():
        node = told()
        async with node.running(a_router(), traefik):
            traefik.file.unlink()
            node.reroute(table())
            await node.applied()

    run_virtually(story)

    assert not traefik.file.exists()


def test_a_change_is_confirmed_only_once_the_router_loaded_it_and_a_lost_file_is_rewritten(traefik):
    async def story():
        node = told()
        async with node.running(a_router(), traefik):
            traefik.reads_file = False
            node.reroute(table(pb.ENDPOINT_STATE_DRAINING))
            applied = asyncio.create_task(node.applied())
            await asyncio.sleep(2.5 * WRITE_AGAIN_SECONDS)
            assert not applied.done()

            traefik.file.unlink()
            traefik.reads_file = True
            assert await seconds_of(applied) < WRITE_AGAIN_SECONDS
            assert THERE not in traefik.loaded

    run_virtually(story)


def test_a_router_that_stops_blocks_no_change_and_its_file_is_not_rewritten(traefik):
    async def story():
        node = told()
        async with node.running(a_router(), traefik):
            traefik.reads_file = False
            node.reroute(table(pb.ENDPOINT_STATE_DRAINING))
            applied = asyncio.create_task(node.applied())
            await asyncio.sleep(1)
        traefik.file.unlink()
        assert await seconds_of(applied) < 0.1
        await asyncio.sleep(2 * WRITE_AGAIN_SECONDS)

    run_virtually(story)

    assert not traefik.file.exists()


@pytest.mark.parametrize(("request_seconds", "waited"), [(0, 0), (2, 2), (60, REQUESTS_SECONDS)])
def test_a_draining_task_may_finish_its_requests_for_a_while(traefik, request_seconds, waited):
    async def story():
        node = told()
        async with node.running(a_router(), traefik):
            traefik.connections = {HERE, THERE}
            asyncio.get_running_loop().call_later(request_seconds, traefik.connections.remove, THERE)
            node.reroute(table(pb.ENDPOINT_STATE_DRAINING))
            return await seconds_of(node.drained())

    assert run_virtually(story) == pytest.approx(waited, abs=0.3)


def test_an_image_that_loads_no_configuration_fails_after_the_start_timeout(traefik):
    traefik.reads_file = False

    async def story():
        node = Routers()
        asyncio.get_running_loop().call_later(100, node.take, pb.Assignments(complete=True), table())
        with pytest.raises(TaskFailed, match="has not loaded its configuration"):
            await node.running(a_router(), traefik).__aenter__()

    assert run_virtually(lambda: seconds_of(story())) == pytest.approx(100 + START_SECONDS, abs=1)


@pytest.mark.parametrize("namespace", [None, Path("namespace")])
async def test_a_router_that_exits_at_startup_reports_its_own_error(traefik, namespace):
    traefik.namespace, traefik.reads_file = namespace, False
    traefik.wait = AsyncMock(side_effect=TaskFailed("task: non-zero exit (1)"))

    with pytest.raises(TaskFailed, match="non-zero exit"):
        await told().running(a_router(), traefik).__aenter__()


@pytest.mark.parametrize("has_file", [True, False])
def test_a_new_daemon_without_a_leader_changes_routes_only_if_it_can_keep_the_certificates(traefik, has_file):
    async def story():
        async with told().running(a_router(), traefik):
            pass
        if not has_file:
            traefik.file.unlink()

        node = Routers()
        async with node.running(a_router(pb.TASK_STATE_RUNNING), traefik):
            node.reroute(table(pb.ENDPOINT_STATE_UNREACHABLE))
            await asyncio.sleep(1)
            assert (THERE in traefik.loaded, traefik.credentials()) == (not has_file, (["first"], "thumb"))

            node.take(with_certificates("second", complete=True), table())
            await node.applied()
            assert traefik.credentials() == (["second"], "thumb")

    run_virtually(story)


@pytest.mark.parametrize("is_found", [True, False])
def test_a_change_waits_for_a_router_that_is_still_being_adopted(traefik, is_found):
    async def story():
        node, task = told(), a_router(pb.TASK_STATE_RUNNING)

        async def live():
            await asyncio.sleep(5)
            if is_found:
                async with node.running(task, traefik):
                    await asyncio.Future()

        life = asyncio.create_task(live())
        node.expect(task, life)
        node.expect(pb.Task(id="other", status=task.status), Mock())
        assert await node.traffic() is None
        assert await seconds_of(node.applied()) == pytest.approx(5, abs=0.1)
        assert bool(traefik.loaded) == is_found
        await cancel(life)

    run_virtually(story)


async def test_traffic_is_unknown_only_while_a_router_does_not_answer(traefik):
    node = told()

    async with node.running(a_router(), traefik):
        assert await node.traffic() is None
        traefik.counted = metrics(3)
        assert [each.requests for each in (await node.traffic()).values()] == [{200: 3}]

    assert await node.traffic() == {}
