"""Promotions that fail, and what a forced new cluster leaves, with real daemons."""

import socket

import pytest

from swarmlet.api import pb
from swarmlet.control.interface import CallOptions
from swarmlet.monitoring.report import report
from swarmlet.node import role
from swarmlet.store.authors import USER
from tests.unit.node.running_nodes import MANAGER, WORKER, running_hosts, until

pytestmark = pytest.mark.integration


@pytest.fixture
async def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(role, "PROMOTION_SECONDS", 0)
    async with running_hosts(tmp_path) as hosts:
        yield hosts


async def status(node) -> pb.ListProblemsResponse:
    return await report(node, pb.ListProblemsRequest(), CallOptions())


async def test_a_promotion_that_fails_is_reported_until_it_succeeds(hosts):
    await hosts.form("a", "w")
    with socket.create_server((hosts.host("w"), hosts.port)):
        await hosts.set_role("w", MANAGER, "a")
        await until(lambda: hosts.stored("w", "a").description.promotion_error)

        (problem,) = (await status(hosts["a"])).problems
        assert problem.title == "Node w cannot become a manager"
        assert f"cannot listen on {hosts.address('w')}" in problem.reason
        assert problem.reason in hosts["w"].info().warnings[0]

    await until(lambda: hosts.stored("w", "a").HasField("manager_status"))
    await until(lambda: not hosts.stored("w", "a").description.promotion_error)


async def test_a_promoted_node_starts_while_its_port_is_taken_and_can_be_demoted(hosts):
    await hosts.form("a", "w")
    with socket.create_server((hosts.host("w"), hosts.port)):
        await hosts.set_role("w", MANAGER, "a")
        await until(lambda: hosts["w"].swarm.promotion.error)
        await hosts.stop("w")

        node = await hosts.start("w")
        await until(lambda: node.swarm.promotion.error)
        await hosts.set_role("w", WORKER, "a")

        await until(lambda: node.swarm.identity.role == WORKER and not (node.state_dir / "keys").exists())
        assert not list(node.state_dir.glob("raft*"))


async def test_a_manager_whose_port_is_taken_starts_only_once_it_is_demoted(hosts):
    await hosts.form("abw")
    await hosts.stop("w")
    with socket.create_server((hosts.host("w"), hosts.port)):
        with pytest.raises(role.ManagerPortTaken):
            await hosts.start("w")
        await hosts.stop("w")
        await hosts.set_role("w", WORKER, "a")
        await until(lambda: not hosts.stored("w", "a").HasField("manager_status"))

        node = await hosts.start("w")

        await until(lambda: node.swarm.is_connected)
        assert node.swarm.identity.role == WORKER and not (node.state_dir / "raft").exists()


async def test_a_forced_cluster_has_an_author_and_a_note_until_it_has_its_managers_again(hosts):
    await hosts.form("ab")
    await until(lambda: hosts.stored("b", "a").HasField("manager_status"))

    await hosts["a"].init(pb.SwarmInitRequest(force_new_cluster=True), pb.Author(kind=USER, name="ann"))

    request = pb.EventsRequest(filters=[pb.Filter(key="author", values=["user:ann"])])
    request.since.FromSeconds(1)
    request.until.GetCurrentTime()
    events = [event async for response in hosts["a"].control().events(request) for event in response.events]
    assert [(event.action, event.author.node) for event in events] == [("force-new-cluster", "a")]
    assert "has 1 manager, but had 2" in (await status(hosts["a"])).notes[0]

    await until(lambda: hosts["b"].swarm.identity.role == WORKER)
    await hosts.set_role("b", MANAGER, "a")

    await until(lambda: not hosts["a"].swarm.manager.store.view.cluster().former_manager_count)
