"""The endpoint table is built once for all nodes, and sent to them as deltas."""

import random

import pytest

from swarmlet.agent.worker import changed_entry
from swarmlet.api import pb
from swarmlet.manager.dispatcher.assignments import broadcast_log, endpoint_table
from swarmlet.manager.dispatcher.assignments.endpoint_table import ClusterEndpointTable
from swarmlet.manager.dispatcher.assignments.endpoints import endpoints_of
from swarmlet.store.store import Store, Transaction
from tests.builders import a_node, make_store
from tests.unit.manager.dispatcher.fakes import (
    FakeAgent,
    a_published_service,
    a_service_on,
    a_serving_task,
    an_attached_task,
    an_overlay,
    change_task,
    leading,
)

NODE = a_node("here")


class Reader:
    """A node that is told at times, as a session would."""

    def __init__(self) -> None:
        self.known: dict[str, pb.ServiceEndpoints] = {}
        self.digest = b""
        self._revision = 0

    def read(self, table: ClusterEndpointTable) -> None:
        delta = table.deltas_for_all(self._revision) if self._revision else None
        if delta is None:
            self.known.clear()
            delta = table.everything_for_all()
        self._revision = table.revision
        sent = pb.ManagerMessage.FromString(delta).assignments
        self.digest = sent.services_digest or self.digest
        for service_id in sent.removed_service_ids:
            self.known.pop(service_id, None)
        self.known.update({entry.service_id: entry for entry in sent.services})
        for change in sent.changed_services:
            self.known[change.service_id] = changed_entry(self.known[change.service_id], change)


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(10))
async def test_applying_the_deltas_yields_the_whole_table(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint_table, "CHANGES_MAX", 4)
    monkeypatch.setattr(broadcast_log, "CHANGES_MAX", 12)
    rng = random.Random(seed)
    front = an_overlay()
    services = [a_published_service(8080), a_service_on(front, name="db")]
    store = make_store(NODE, front, *services)
    table = ClusterEndpointTable()
    readers = [Reader() for _ in range(4)]

    for _ in range(200):
        service = rng.choice(services)
        task_id = await _change_something(store, rng, service)
        table.refresh(store.view, service.id, None if task_id is None else {task_id})
        for reader in rng.sample(readers, rng.choice([0, 0, 1, 2])):
            reader.read(table)

    found = {service.id: endpoints_of(store.view, service.id) for service in services}
    for_all = {i: entry for i, entry in found.items() if entry is not None and entry.ports}
    another_managers = ClusterEndpointTable()
    for service in services:
        another_managers.refresh(store.view, service.id)
    for reader in readers:
        reader.read(table)
        assert reader.known == for_all
        kept = another_managers.kept_by(reader.digest)
        assert kept is not None
        assert set(pb.ManagerMessage.FromString(kept).assignments.kept_service_ids) == for_all.keys()
    for service_id, entry in found.items():
        sent = table.deltas_of(service_id, 0) if entry is not None else b""
        assert list(pb.ManagerMessage.FromString(sent).assignments.services) == ([entry] if entry else [])


async def _change_something(store: Store, rng: random.Random, service: pb.Service) -> str | None:
    """Returns the task that has changed; None where the service itself has."""
    tasks = store.view.tasks.find("service", service.id)
    if rng.random() < 0.1:
        await store.update(lambda tx: _publish_or_not(tx, service.id))
        return None
    if tasks and rng.random() < 0.7:
        task = rng.choice(tasks)
        if rng.random() < 0.3:
            await store.update(lambda tx: tx.delete(pb.Task, task.id))
        else:
            await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        return task.id
    slot = rng.randrange(1, 100)
    network = store.view.networks.by_name("front")
    assert network is not None
    if service.spec.task_template.networks:
        task = an_attached_task(service, NODE.id, network, slot=slot)
    else:
        task = a_serving_task(service, NODE.id, slot=slot)
    await store.update(lambda tx: tx.create(task))
    return task.id


def _publish_or_not(transaction: Transaction, service_id: str) -> None:
    service = transaction.get(pb.Service, service_id)
    assert service is not None
    with transaction.edit(service) as changed:
        if changed.endpoint.ports:
            del changed.endpoint.ports[:]
        else:
            changed.endpoint.ports.add(
                target_port=80, published_port=8000 + len(service_id), publish_mode=pb.PUBLISH_MODE_INGRESS
            )


async def test_agents_get_only_the_endpoints_that_have_changed() -> None:
    node, other = a_node("a"), a_node("b")
    service = a_published_service()
    tasks = [a_serving_task(service, node.id, slot=slot) for slot in (1, 2, 3)]
    store = make_store(node, other, service, *tasks)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, other.id).connect()
        await change_task(store, tasks[1].id, desired=pb.TASK_STATE_SHUTDOWN)
        await agent.until(
            lambda: agent.endpoint_states(service.id)[tasks[1].id] == pb.ENDPOINT_STATE_DRAINING
        )

        assert [[e.task_id for e in change.endpoints] for change in agent.changes] == [[tasks[1].id]]
        await agent.close()


async def test_no_assignments_are_sent_to_a_closed_session() -> None:
    node = a_node()
    store = make_store(node)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        (session,) = dispatcher.sessions
        session.close()
        sent = len(agent.versions)
        session.everything_changed()
        session.send_pending()

        await agent.until(lambda: agent.error is not None)
        assert len(agent.versions) == sent
        await agent.close()
