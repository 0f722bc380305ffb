"""Attachable networks and their standalone containers in the nodes' assignments."""

from swarmlet.api import pb
from tests.builders import a_node, make_store
from tests.unit.manager.dispatcher.fakes import (
    FakeAgent,
    a_service_on,
    an_attached_task,
    an_overlay,
    leading,
)

GUEST = pb.Guest(
    endpoint_id="e1", address="10.0.1.225/24", container_id="c0ffee" * 4, name="probe", aliases=["asker"]
)


def an_attachable(name: str = "front") -> pb.Network:
    network = an_overlay(name)
    network.spec.attachable = True
    return network


def a_host(hostname: str, network: pb.Network, ip_range: str) -> pb.Node:
    node = a_node(hostname)
    node.shares.add(network_id=network.id, ip_range=ip_range, prefix_length=24)
    return node


async def a_session(dispatcher: object, node: pb.Node) -> FakeAgent:
    return await FakeAgent(dispatcher, node.id).connect(runtime="docker")  # type: ignore[arg-type]


def say_guests(agent: FakeAgent, network: pb.Network, *standalone_containers: pb.Guest) -> None:
    description = pb.NodeDescription(hostname="h", engine=pb.EngineDescription(runtime="docker"))
    for standalone in standalone_containers:
        description.guests.add().CopyFrom(standalone)
        description.guests[-1].network_id = standalone.network_id or network.id
    agent.say(pb.AgentMessage(description=description))


async def test_every_node_gets_attachable_networks_with_its_own_address_block() -> None:
    front, back = an_attachable(), an_overlay("back")
    one, two = a_host("one", front, "10.0.1.224/28"), a_host("two", front, "10.0.1.208/28")
    store = make_store(one, two, a_node("process"), front, back)

    async with leading(store) as dispatcher:
        first, second = await a_session(dispatcher, one), await a_session(dispatcher, two)

        assert first.networks.keys() == second.networks.keys() == {front.id}
        assert first.networks[front.id].share.ip_range == "10.0.1.224/28"
        assert second.networks[front.id].share.ip_range == "10.0.1.208/28"
        await store.update(lambda tx: tx.delete(pb.Network, front.id))
        await first.until(lambda: not first.networks)
        for agent in (first, second):
            await agent.close()


async def test_a_container_is_announced_on_its_network_and_its_node_gets_the_services_there() -> None:
    front = an_attachable()
    one, two, three = (a_host(f"h{i}", front, f"10.0.1.{256 - 16 * i}/28") for i in (2, 1, 3))
    web = a_service_on(front)
    task = an_attached_task(web, two.id, front)
    store = make_store(one, two, three, front, web, task)

    async with leading(store) as dispatcher:
        own, other, idle = [await a_session(dispatcher, node) for node in (one, two, three)]
        assert not own.services

        say_guests(own, front, GUEST)
        await own.until(lambda: len(own.services) == 2)
        await other.until(lambda: len(other.services) == 2)

        assert own.services == other.services
        (entry,) = (s for s in other.services.values() if s.service_id != web.id)
        assert (entry.service_name, entry.mode) == ("probe", pb.ENDPOINT_MODE_DNSRR)
        assert [(n.network_id, list(n.aliases)) for n in entry.networks] == [
            (front.id, ["asker", "c0ffeec0ffee"])
        ]
        (endpoint,) = entry.endpoints
        assert (endpoint.node_id, endpoint.state) == (one.id, pb.ENDPOINT_STATE_ACTIVE)
        assert [list(n.addresses) for n in endpoint.networks] == [["10.0.1.225/24"]]
        assert not idle.services

        say_guests(own, front)
        await own.until(lambda: not own.services)
        await other.until(lambda: set(other.services) == {web.id})
        for agent in (own, other, idle):
            await agent.close()


async def test_a_containers_ipv6_address_is_announced_only_if_it_matches_its_nodes_block() -> None:
    front = an_attachable()
    front.ipam_options.configs.add(subnet="fd00:1::/64")
    one, two = (a_host(f"h{i}", front, f"10.0.1.{256 - 16 * i}/28") for i in (2, 1))
    web = a_service_on(front)
    store = make_store(one, two, front, web, an_attached_task(web, two.id, front))

    async with leading(store) as dispatcher:
        own, other = await a_session(dispatcher, one), await a_session(dispatcher, two)

        def sent() -> list[list[str]]:
            entries = (s for s in other.services.values() if s.service_id != web.id)
            return [list(n.addresses) for s in entries for e in s.endpoints for n in e.networks]

        for claimed, addresses in (
            ("fd00:1::ffff:ffff:a00:1e1/64", ["10.0.1.225/24", "fd00:1::ffff:ffff:a00:1e1/64"]),
            ("fd00:1::5/64", ["10.0.1.225/24"]),
        ):
            standalone = pb.Guest(address6=claimed)
            standalone.MergeFrom(GUEST)
            say_guests(own, front, standalone)
            await other.until(lambda addresses=addresses: sent() == [addresses])  # type: ignore[misc]
        for agent in (own, other):
            await agent.close()


async def test_containers_are_absent_while_their_node_is_down_and_removed_with_the_node() -> None:
    front = an_attachable()
    one, two, three = (a_host(f"h{i}", front, f"10.0.1.{256 - 16 * i}/28") for i in (2, 1, 3))
    web = a_service_on(front)
    for node in (one, three):
        standalone = node.description.guests.add()
        standalone.CopyFrom(GUEST)
        standalone.network_id, standalone.address = (
            front.id,
            f"{node.shares[0].ip_range.partition('/')[0]}/24",
        )
    store = make_store(one, two, three, front, web, an_attached_task(web, two.id, front))

    async with leading(store) as dispatcher:
        agent = await a_session(dispatcher, two)
        assert len(agent.services) == 3

        def take_down(tx: object) -> None:
            node = pb.Node()
            node.CopyFrom(store.view.nodes.get(one.id) or one)
            node.status.state = pb.NODE_STATE_DOWN
            tx.update(node)  # type: ignore[attr-defined]

        await store.update(take_down)
        await agent.until(lambda: sum(bool(agent.absences(each)) for each in agent.services) == 1)
        await store.update(lambda tx: tx.delete(pb.Node, one.id))
        await store.update(lambda tx: tx.delete(pb.Node, three.id))
        await agent.until(lambda: set(agent.services) == {web.id})
        await agent.close()


async def test_only_one_of_several_containers_with_the_same_address_is_announced() -> None:
    front = an_attachable()
    one, two = a_host("one", front, "10.0.1.224/28"), a_host("two", front, "10.0.1.208/28")
    web = a_service_on(front)
    store = make_store(one, two, front, web, an_attached_task(web, two.id, front))

    async with leading(store) as dispatcher:
        liar, other = await a_session(dispatcher, one), await a_session(dispatcher, two)

        say_guests(liar, front, *(pb.Guest(endpoint_id=f"e{i}", address="10.0.1.225/24") for i in range(9)))
        await other.until(lambda: len(other.services) > 1)

        assert len(other.services) == 2
        for agent in (liar, other):
            await agent.close()


async def test_containers_with_addresses_outside_their_nodes_block_are_not_announced() -> None:
    front, back = an_attachable(), an_overlay("back")
    one, two = a_host("one", front, "10.0.1.224/28"), a_host("two", front, "10.0.1.208/28")
    web = a_service_on(front)
    store = make_store(one, two, front, back, web, an_attached_task(web, two.id, front))

    async with leading(store) as dispatcher:
        liar, other = await a_session(dispatcher, one), await a_session(dispatcher, two)
        others = [
            pb.Guest(endpoint_id=f"e{i}", address=address)
            for i, address in enumerate(("10.0.1.11/24", "10.0.1.209/24", "10.0.1.225/8", "nonsense", ""))
        ]

        elsewhere = pb.Guest(endpoint_id="back", network_id=back.id, address="10.0.1.226/24")
        say_guests(liar, front, *others, elsewhere, GUEST)
        # The one that is true: when he is known of, the others have been looked at.
        await other.until(lambda: len(other.services) > 1)
        await liar.until(lambda: len(liar.services) > 1)

        assert {s.service_name for s in other.services.values()} == {web.spec.name, "probe"}
        assert len(other.services) == len(liar.services) == 2
        assert set(liar.networks) == {front.id}
        for agent in (liar, other):
            await agent.close()
