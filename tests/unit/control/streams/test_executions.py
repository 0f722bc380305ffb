"""Exec, stats, disk usage and prune: which agents are called, and how their responses are relayed."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from unittest.mock import AsyncMock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, NotLeader, UnknownOutcome
from tests.builders import a_node, a_service, a_task
from tests.unit.control.fakes import ControlFixture, make_fixture


async def requests(reference: str, *inputs: bytes) -> AsyncIterator[pb.ExecRequest]:
    yield pb.ExecRequest(reference=reference, spec=pb.ExecSpec(command=["ls"]))
    for data in inputs:
        yield pb.ExecRequest(input=pb.ExecInput(stdin=data))


def a_fixture() -> ControlFixture:
    web = a_service("web", id="w")
    fixture = make_fixture(
        web,
        a_service("idle", id="i"),
        a_node("one", id="n1"),
        a_node("two", id="n2"),
        a_task(web, slot=1, id="old", node_id="n1", desired=pb.TASK_STATE_SHUTDOWN),
        a_task(web, slot=2, id="second", node_id="n1"),
        a_task(web, slot=3, id="third", node_id="n2"),
        a_task(web, slot=4, id="failed", node_id="n2", state=pb.TASK_STATE_FAILED),
    )
    output = pb.AgentAnswer(exec=pb.ExecOutput(exit_code=3))
    fixture.agents.answers = {"n1": [output], "n2": [output]}
    return fixture


@pytest.mark.parametrize(
    ("reference", "task_id", "node_id"),
    [("web", "second", "n1"), ("web.3", "third", "n2"), ("web.1", "old", "n1"), ("thi", "third", "n2")],
)
async def test_an_exec_goes_to_a_running_task(reference: str, task_id: str, node_id: str) -> None:
    fixture = a_fixture()

    outputs = [output async for output in fixture.control.exec(requests(reference, b"in"))]

    assert [output.exit_code for output in outputs] == [3]
    ((requested, call),) = fixture.agents.asked
    assert (requested, call.exec.task_id, list(call.exec.spec.command)) == (node_id, task_id, ["ls"])
    assert [message.stdin for message in fixture.agents.inputs] == [b"in"]


@pytest.mark.parametrize("reference", ["web", "web.1"])
async def test_an_exec_goes_to_a_starting_successor_and_not_to_a_lost_node(reference: str) -> None:
    web = a_service("web", id="w")
    fixture = make_fixture(
        web,
        a_node("one", id="n1", state=pb.NODE_STATE_DOWN),
        a_node("two", id="n2"),
        a_task(web, slot=1, id="lost", node_id="n1", desired=pb.TASK_STATE_SHUTDOWN),
        a_task(web, slot=1, id="successor", node_id="n2", state=pb.TASK_STATE_STARTING),
    )
    fixture.agents.answers = {node_id: [pb.AgentAnswer(exec=pb.ExecOutput())] for node_id in ("n1", "n2")}

    _ = [output async for output in fixture.control.exec(requests(reference))]

    assert [call.exec.task_id for _, call in fixture.agents.asked] == ["successor"]


@pytest.mark.parametrize(
    ("reference", "error", "text"),
    [
        ("idle", FailedPrecondition, "no task of idle is running"),
        ("web.9", FailedPrecondition, "no task of web.9 is running"),
        ("failed", FailedPrecondition, "task web.4 is not running"),
        ("ghost", NotFound, "no such task or service: ghost"),
        ("", InvalidArgument, "must name a task or a service"),
    ],
)
async def test_an_exec_without_a_running_task_is_refused(
    reference: str, error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        await anext(a_fixture().control.exec(requests(reference)))


async def test_a_privileged_exec_is_refused_unless_the_cluster_allows_it() -> None:
    fixture = a_fixture()

    async def privileged() -> AsyncIterator[pb.ExecRequest]:
        yield pb.ExecRequest(reference="web", spec=pb.ExecSpec(command=["ls"], privileged=True))

    with pytest.raises(FailedPrecondition, match="swarm update --allow privileged"):
        await anext(fixture.control.exec(privileged()))
    assert fixture.agents.asked == []


async def test_an_exec_on_an_unreachable_node_fails_with_the_nodes_name() -> None:
    fixture = a_fixture()
    del fixture.agents.answers["n2"]

    with pytest.raises(FailedPrecondition, match=r"^node two of task web.3: it is not available$"):
        await anext(fixture.control.exec(requests("third")))


async def test_an_exec_ends_when_its_manager_loses_the_leadership() -> None:
    fixture = a_fixture()
    fixture.agents.stays_open = True

    outputs = fixture.control.exec(requests("web"))
    await anext(outputs)
    waiting = asyncio.ensure_future(anext(outputs))
    await asyncio.sleep(0)
    fixture.consensus.elect("another")

    # Not NotLeader, after which it would be begun again.
    with pytest.raises(UnknownOutcome):
        await waiting
    with pytest.raises(NotLeader):
        await anext(fixture.control.exec(requests("web")))


async def test_stats_come_from_every_node_with_a_warning_for_one_that_is_unreachable() -> None:
    fixture = a_fixture()
    stats = pb.NodeStats(node_id="n1", tasks=[pb.TaskStats(task_id="second")])
    fixture.agents.answers = {"n1": [pb.AgentAnswer(stats=stats)]}

    request = pb.ServiceStatsRequest(references=["web", "third"])
    responses = [response async for response in fixture.control.service_stats(request)]

    assert [r.stats for r in responses if r.HasField("stats")] == [stats]
    assert [w for r in responses for w in r.warnings] == ["no stats of node two: it is not available"]
    assert {node_id for node_id, _ in fixture.agents.asked} == {"n1", "n2"}
    assert fixture.agents.asked[0][1].stats == pb.StatsCall(service_ids=["w"], task_ids=["third"])


async def test_a_node_that_fails_to_send_stats_is_not_queried_again_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fixture = a_fixture()
    fixture.agents.answers = {}
    monkeypatch.setattr(fixture.agents, "connected", AsyncMock(return_value=True))

    request = pb.ServiceStatsRequest(references=["web"], follow=True)
    async with aclosing(fixture.control.service_stats(request)) as responses:
        await anext(responses)
        await asyncio.sleep(0.05)

    assert [node_id for node_id, _ in fixture.agents.asked] == ["n1", "n2"]


@pytest.mark.integration
async def test_followed_stats_include_a_node_that_joins_later() -> None:
    fixture = a_fixture()
    fixture.agents.answers = {name: [pb.AgentAnswer(stats=pb.NodeStats())] for name in ("n1", "n2", "n3")}
    fixture.agents.stays_open = True

    request = pb.ServiceStatsRequest(references=["web"], follow=True)
    async with aclosing(fixture.control.service_stats(request)) as responses, asyncio.timeout(30):
        early = {(await anext(responses)).stats.node_id for _ in range(2)}
        await fixture.store.update(lambda transaction: transaction.create(a_node("three", id="n3")))

        assert (early, (await anext(responses)).stats.node_id) == ({"n1", "n2"}, "n3")


async def test_disk_usage_and_pruning_return_a_result_or_an_error_for_every_node() -> None:
    fixture = a_fixture()
    fixture.agents.answers = {"n1": [pb.AgentAnswer(disk_usage=pb.NodeDiskUsage(node_id="n1"))]}
    usage = [response async for response in fixture.control.disk_usage(pb.DiskUsageRequest())]
    fixture.agents.answers = {"n2": [pb.AgentAnswer(pruned=pb.NodePruned(node_id="n2", images=["i"]))]}
    options = pb.PruneOptions(all_images=True)
    pruned = [response async for response in fixture.control.prune(pb.PruneRequest(options=options))]

    assert {response.node_id: response.error for response in usage} == {"n1": "", "n2": "it is not available"}
    assert {response.node_id: list(response.images) for response in pruned} == {"n1": [], "n2": ["i"]}
    assert fixture.agents.asked[-1][1].prune.all_images


async def test_pruning_keeps_the_service_images_that_a_node_might_not_be_able_to_pull_again() -> None:
    loaded, pulled = a_service("db"), a_service("web")
    loaded.spec.task_template.container_spec.image = "db:2"
    loaded.previous_spec.task_template.container_spec.image = "db:1"
    loaded.update_status.state = pb.UPDATE_STATE_PAUSED
    pulled.spec.task_template.container_spec.image = f"web:1@sha256:{'0' * 64}"
    fixture = make_fixture(loaded, pulled, a_node("one"), a_node("two"))

    async for _ in fixture.control.prune(pb.PruneRequest()):
        pass

    assert [call.prune.spared_images for _, call, *_ in fixture.agents.asked] == [["db:1", "db:2"]] * 2
