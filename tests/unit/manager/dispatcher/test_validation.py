"""Validation and size limits of the node descriptions and task statuses that agents report."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, Unavailable
from swarmlet.manager.dispatcher import statuses, validation
from swarmlet.manager.dispatcher.statuses import Report, StatusWriter
from tests.builders import NOW, a_node, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import FakeAgent, leading, stored

NO_STATE = 4711


async def test_a_report_with_an_unknown_task_state_is_confirmed_but_ignored() -> None:
    service = a_service()
    task = a_task(service, node_id="n1", state=pb.TASK_STATE_STARTING)
    store = make_store(service, task, a_node(id="n1"))
    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, "n1").connect()

        agent.report(task.id, NO_STATE, sequence=1)  # type: ignore[arg-type]
        agent.report(task.id, pb.TASK_STATE_RUNNING, sequence=2)
        await stored(store, lambda: store.view.tasks.find("state", pb.TASK_STATE_RUNNING) != [])

        await agent.until(lambda: agent.confirmations == [1, 2])
        await agent.close()


def test_a_long_task_error_is_truncated() -> None:
    task = a_task(a_service())
    report = pb.StatusReport()
    report.updates.add(task_id=task.id, status=pb.TaskStatus(err="x" * 1_000_000))

    (update,) = validation.valid_updates(report, make_store(task).view.tasks)

    assert len(update.status.err) == validation.TEXT_LENGTH_MAX


def test_the_error_of_a_task_is_stored_without_the_arguments_that_it_quotes() -> None:
    task = a_task(a_service())
    task.spec.container_spec.command[:] = ["redis-server --requirepass hunter2"]
    report = pb.StatusReport()
    report.updates.add(task_id=task.id, status={"err": '"redis-server --requirepass hunter2": not found'})

    (update,) = validation.valid_updates(report, make_store(task).view.tasks)

    assert update.status.err == '"redis-server ********": not found'


async def test_a_task_may_publish_thousands_of_ports() -> None:
    service = a_service()
    task = a_task(service, node_id="n1", state=pb.TASK_STATE_STARTING)
    status = pb.TaskStatus(state=pb.TASK_STATE_RUNNING)
    for port in range(10_000, 20_000):
        task.endpoint.ports.add(target_port=port, published_port=port)
        status.endpoint_addresses.add(target_port=port, address="192.168.100.100", port=port)
    store = make_store(service, task, a_node(id="n1"))
    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, "n1").connect()

        report = pb.StatusReport(sequence=1)
        report.updates.add(task_id=task.id, status=status)
        report.updates.add(task_id="removed meanwhile", status=status)
        agent.say(pb.AgentMessage(status_report=report))

        await agent.until(lambda: agent.confirmations == [1] or agent.error is not None)
        assert agent.error is None
        assert [t.id for t in store.view.tasks.find("state", pb.TASK_STATE_RUNNING)] == [task.id]
        await agent.close()


def test_an_oversized_status_is_refused() -> None:
    task = a_task(a_service())
    report = pb.StatusReport()
    update = report.updates.add(task_id=task.id)
    for number in range(20_000):
        update.status.endpoint_addresses.add(address="127.0.0.1", port=number)

    with pytest.raises(InvalidArgument):
        validation.valid_updates(report, make_store(task).view.tasks)


@pytest.mark.parametrize(
    "resources",
    [pb.Resources(nano_cpus=-1), pb.Resources(memory_bytes=2**63 - 1), pb.Resources(pids=-1)],
)
async def test_a_node_with_impossible_resources_gets_no_session(resources: pb.Resources) -> None:
    store = make_store(a_node(id="n1"))
    async with leading(store) as dispatcher:
        agent = FakeAgent(dispatcher, "n1")

        agent.say(pb.AgentMessage(hello=pb.Hello(description=pb.NodeDescription(resources=resources))))
        agent._session = asyncio.create_task(agent._listen())
        await agent.until(lambda: agent.error is not None)

        assert isinstance(agent.error, InvalidArgument)
        await agent.close()


def test_an_oversized_node_description_is_refused() -> None:
    description = pb.NodeDescription()
    description.engine.labels["a"] = "b" * validation.DESCRIPTION_BYTES_MAX

    with pytest.raises(InvalidArgument):
        validation.check_description(description)


def test_reports_that_cannot_be_stored_do_not_accumulate() -> None:
    writer = StatusWriter(make_store(), now=lambda: NOW)
    for _ in range(statuses.REPORTS_WAITING_MAX):
        writer.add(Report("n1", [], lambda: None))

    with pytest.raises(Unavailable):
        writer.add(Report("n1", [], lambda: None))

    writer.add(Report("n2", [], lambda: None))
