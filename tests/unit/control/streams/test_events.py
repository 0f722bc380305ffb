"""Docker events derived from store changes: their attributes, filters, and resuming a stream."""

import asyncio
from contextlib import aclosing
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.control.streams import events as events_module
from swarmlet.store.store import Transaction
from swarmlet.store.tables import StoredObject
from tests.builders import NOW, a_node, a_secret, a_service, a_task
from tests.unit.control.fakes import ControlFixture, a_spec, created, drop_one, make_fixture
from tests.unit.control.streams.event_history import history


def shown(event: pb.Event) -> str:
    hidden = ("com.docker.swarm", "author", "revision")
    attributes = {k: v for k, v in sorted(event.attributes.items()) if not k.startswith(hidden)}
    return f"{event.type} {event.action} {event.actor_id} {attributes}"


async def change[T: StoredObject](fixture: ControlFixture, value: T) -> None:
    await fixture.store.update(lambda transaction: transaction.update(value))


def copied(value: Any) -> Any:
    copy = type(value)()
    copy.CopyFrom(value)
    return copy


async def test_service_and_node_events_carry_the_old_and_new_values() -> None:
    fixture = make_fixture(a_node("one", id="n"))
    web = copied(await created(fixture, a_spec("web")))
    web.spec.mode.replicated.replicas = 5
    web.update_status.state = pb.UPDATE_STATE_UPDATING
    await change(fixture, web)
    node = copied(fixture.store.view.nodes.get("n"))
    node.spec.availability = pb.NODE_AVAILABILITY_DRAIN
    await change(fixture, node)
    node = copied(fixture.store.view.nodes.get("n"))
    node.description.resources.pids = 9
    await change(fixture, node)
    await drop_one(fixture, pb.Service, web.id)

    assert [shown(event) for event in await history(fixture)] == [
        f"service create {web.id} {{'name': 'web'}}",
        f"service update {web.id} {{'name': 'web', 'replicas.new': '5', 'replicas.old': '1', "
        "'updatestate.new': 'updating'}",
        "node update n {'availability.new': 'drain', 'availability.old': 'active', 'name': 'one'}",
        f"service remove {web.id} {{'name': 'web'}}",
    ]


async def test_task_state_changes_become_container_events() -> None:
    web = a_service("web", id="w")
    fixture = make_fixture(web, a_task(web, id="t", node_id="n", state=pb.TASK_STATE_ASSIGNED))
    for state in (pb.TASK_STATE_READY, pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED):
        task = copied(fixture.store.view.tasks.get("t"))
        task.status.state = state
        task.status.container_status.container_id = "c"
        if state == pb.TASK_STATE_RUNNING:
            task.running_since.FromDatetime(NOW)
        if state == pb.TASK_STATE_FAILED:
            task.status.container_status.exit_code = 2
            task.status.err = "task: non-zero exit (2)"
        await change(fixture, task)
    await drop_one(fixture, pb.Task, "t")

    events = await history(fixture)

    assert [(event.type, event.action, event.actor_id) for event in events] == [
        ("container", action, "c") for action in ("create", "start", "die", "destroy")
    ]
    assert events[2].attributes["exitCode"] == "2"
    assert events[2].attributes["error"] == "task: non-zero exit (2)"
    assert events[0].attributes["com.docker.swarm.service.name"] == "web"
    assert events[0].attributes["name"] == "web.1.t"


async def test_events_are_filtered_by_type_action_name_and_label() -> None:
    web = a_service("web", id="w")
    fixture = make_fixture(web, a_task(web, id="t", state=pb.TASK_STATE_ASSIGNED))
    await created(fixture, a_spec("api"))
    task = copied(fixture.store.view.tasks.get("t"))
    task.status.state = pb.TASK_STATE_REJECTED
    await change(fixture, task)
    await drop_one(fixture, pb.Service, "w")

    async def chosen(**conditions: str) -> list[str]:
        filters = [pb.Filter(key=key, values=value.split()) for key, value in conditions.items()]
        return [f"{event.type} {event.action}" for event in await history(fixture, filters=filters)]

    assert await chosen(type="service") == ["service create", "service remove"]
    assert await chosen(event="die remove") == ["container die", "service remove"]
    assert await chosen(service="web") == ["container die", "service remove"]
    assert await chosen(service="web", type="container") == ["container die"]
    assert await chosen(label="com.docker.swarm.task.id=t") == ["container die"]
    assert await chosen(scope="local") == []
    assert await chosen(volume="web") == await chosen(plugin="web") == await chosen(daemon="web") == []
    assert await chosen(type="volume") == []
    with pytest.raises(InvalidArgument, match="invalid filter 'pod'"):
        await chosen(pod="x")


async def test_a_stream_starts_with_new_events_and_can_resume_after_an_index() -> None:
    fixture = make_fixture()
    await created(fixture, a_spec("before"))

    async with aclosing(fixture.control.events(pb.EventsRequest())) as responses:
        hearing = asyncio.ensure_future(anext(responses))
        await asyncio.sleep(0)
        await created(fixture, a_spec("first"))
        first = await hearing
    await created(fixture, a_spec("second"))
    resumed = pb.EventsRequest(after_index=first.events[-1].index)
    async with aclosing(fixture.control.events(resumed)) as responses:
        second = await anext(responses)

    names = [event.attributes["name"] for event in (*first.events, *second.events)]
    assert names == ["first", "second"]


async def test_resuming_after_events_were_dropped_yields_a_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(events_module, "CHANGES_KEPT", 2)
    web = a_service("web")
    fixture = make_fixture(web, *(a_task(web, id=name, state=pb.TASK_STATE_ASSIGNED) for name in "bcd"))
    first = await created(fixture, a_spec("a"))
    for name in "bcd":
        task = copied(fixture.store.view.tasks.get(name))
        task.status.state, task.status.container_status.container_id = pb.TASK_STATE_READY, name
        await change(fixture, task)

    async with aclosing(
        fixture.control.events(pb.EventsRequest(after_index=first.version.index))
    ) as responses:
        warning = await anext(responses)
        rest = await anext(responses)

    assert list(warning.warnings) == [events_module.MISSED]
    assert [event.actor_id for event in rest.events] == ["c", "d"]


async def test_events_contain_no_secret_data() -> None:
    fixture = make_fixture()

    def add(transaction: Transaction) -> None:
        transaction.create(a_secret("key", b"hidden"))

    await fixture.store.update(add)

    (event,) = await history(fixture)
    assert event.attributes["name"] == "key"
    assert b"hidden" not in event.SerializeToString()
    assert "hidden" not in str(fixture.control.event_log._changes)


async def test_a_removed_secret_kept_for_a_task_emits_one_event_and_cannot_be_newly_referenced() -> None:
    secret, web, other = a_secret("key"), a_service("web"), a_spec("other")
    task = a_task(web)
    for template in (task.spec, other.task_template):
        template.container_spec.secrets.add(secret_id=secret.id, secret_name="key", file={"name": "key"})
    fixture = make_fixture(secret, web, task)

    await fixture.control.remove_secret(pb.RemoveSecretRequest(secret_id="key"))
    events = await history(fixture)
    with pytest.raises(InvalidArgument, match="secret not found: key"):
        await created(fixture, other)
    await drop_one(fixture, pb.Secret, secret.id)

    assert [event.action for event in events] == ["remove"]
    assert await history(fixture) == events
