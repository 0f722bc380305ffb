"""Which nodes receive the keys of encrypted networks, and when."""

from swarmlet.api import pb
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.store.store import Transaction
from tests.builders import NOW, a_cluster, a_node, make_store
from tests.unit.manager.dispatcher.fakes import FakeAgent, a_service_on, an_attached_task, an_overlay, leading


class Agent(FakeAgent):
    def __init__(self, dispatcher: Dispatcher, node_id: str) -> None:
        super().__init__(dispatcher, node_id)
        self.keys: list[pb.OverlayKeys] = []
        """As it was told them, one after the other."""

    def _take_assignments(self, assignments: pb.Assignments) -> None:
        super()._take_assignments(assignments)
        if assignments.HasField("overlay_keys"):
            self.keys.append(assignments.overlay_keys)


def some_keys(primary: int) -> pb.OverlayKeys:
    made = [pb.OverlayKey(clock=clock, secret=bytes([clock]) * 32) for clock in (primary, primary + 1)]
    return pb.OverlayKeys(keys=made, primary=primary)


def stored(keys: pb.OverlayKeys) -> pb.OverlayKeys:
    found = pb.OverlayKeys()
    found.CopyFrom(keys)
    found.rotated_at.FromDatetime(NOW)
    return found


async def test_current_keys_are_sent_only_to_nodes_with_a_task_on_an_encrypted_network() -> None:
    inside, outside = a_node("inside"), a_node("outside")
    secret, plain = an_overlay("secret"), an_overlay("plain")
    secret.spec.driver_configuration.options["encrypted"] = ""
    hidden, open_ = a_service_on(secret, name="hidden"), a_service_on(plain, name="open")
    task = an_attached_task(hidden, inside.id, secret)
    store = make_store(
        a_cluster(overlay_keys=stored(some_keys(1))),
        *(inside, outside, secret, plain, hidden, open_, task),
        an_attached_task(open_, outside.id, plain),
    )

    async with leading(store) as dispatcher:
        one, two = Agent(dispatcher, inside.id), Agent(dispatcher, outside.id)
        await one.connect()
        await two.connect()
        assert one.keys == [some_keys(1)]

        def rotate(transaction: Transaction) -> None:
            changed = pb.Cluster()
            current = transaction.view.cluster()
            assert current is not None
            changed.CopyFrom(current)
            changed.overlay_keys.CopyFrom(stored(some_keys(2)))
            transaction.update(changed)

        await store.update(rotate)
        await one.until(lambda: one.keys[1:] == [some_keys(2)])
        later = an_attached_task(hidden, outside.id, secret, slot=2)
        await store.update(lambda transaction: transaction.create(later))
        await two.until(lambda: later.id in two.tasks)
        assert two.keys == [some_keys(2)]

        await store.update(lambda transaction: transaction.delete(pb.Task, task.id))
        await one.until(lambda: one.keys[2:] == [pb.OverlayKeys()])
        await one.close()
        await two.close()
