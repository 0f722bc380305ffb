"""What the leader remembers for all sessions does not grow with time."""

from swarmlet.api import pb
from swarmlet.manager.dispatcher.assignments.broadcast_log import BroadcastLog
from swarmlet.manager.dispatcher.assignments.networks import ShownNetworks
from tests.builders import NOW, a_node, make_store
from tests.unit.manager.dispatcher.fakes import FakeAgent, leading


def test_revisions_without_a_change_take_no_memory():
    log = BroadcastLog(lambda key, _: key.encode(), lambda _: pb.Assignments())
    log.note(5, "web", gone=[], new=[b"web"])

    assert log.since(4).startswith(b"web")
    assert {log.since(revision) for revision in range(5, 1000)} == {b""}
    assert len(log._made) == 1


async def test_removed_networks_are_dropped_from_the_broadcast_log():
    store = make_store()
    shown = ShownNetworks(store)

    for name in ("a", "b", "c"):
        await store.update(lambda tx, name=name: tx.create(pb.Network(id=name, spec={"name": name})))
        assert shown.get(name) is not None
        await store.update(lambda tx, name=name: tx.delete(pb.Network, name))

    assert list(shown._shown) == ["c"]


async def test_cpu_use_of_a_removed_node_is_forgotten():
    node = a_node()
    store = make_store(node)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        dispatcher.usage.note(node.id, [pb.TaskUsage(task_id="task", nano_cpus=1)], NOW)
        await store.update(lambda tx: tx.delete(pb.Node, node.id))
        await agent.until(lambda: dispatcher.sessions.get(node.id) is None)
        await agent.close()

    assert not dispatcher.usage._tasks_of
