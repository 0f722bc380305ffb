"""The networks, service endpoints and node addresses in each node's assignments."""

import asyncio
from collections.abc import Callable
from functools import partial
from operator import contains

import pytest

from swarmlet.api import pb
from swarmlet.manager.dispatcher.assignments.endpoints import endpoint_facts, endpoints_of
from swarmlet.manager.dispatcher.assignments.networks import NetworkAssignments
from swarmlet.manager.dispatcher.assignments.node_addresses import address_part
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import StoredObject
from tests.builders import a_node, a_service, a_task, make_store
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

ACTIVE, DRAINING = pb.ENDPOINT_STATE_ACTIVE, pb.ENDPOINT_STATE_DRAINING
STARTING = pb.ENDPOINT_STATE_STARTING


async def _settle() -> None:
    await asyncio.sleep(0.1)


async def _change[T: StoredObject](store: Store, found: T, change: Callable[[T], object]) -> None:
    def edit(transaction: Transaction) -> None:
        changed = type(found)()
        current = transaction.get(type(found), found.id)
        assert current is not None
        changed.MergeFrom(current)
        change(changed)
        transaction.update(changed)

    await store.update(edit)


async def test_a_node_gets_a_network_and_its_services_only_while_it_has_a_task_on_it() -> None:
    near, far = a_node("near"), a_node("far")
    front = an_overlay()
    web, db = a_service_on(front), a_service_on(front, name="db")
    task = an_attached_task(web, near.id, front)
    later = an_attached_task(db, far.id, front, slot=2, state=pb.TASK_STATE_ASSIGNED)
    store = make_store(near, far, front, web, db, a_service("alone"), task)

    async with leading(store) as dispatcher:
        one = await FakeAgent(dispatcher, near.id).connect()
        two = await FakeAgent(dispatcher, far.id).connect()
        assert set(one.networks) == {front.id}
        assert set(one.services) == {web.id, db.id}
        assert not two.networks
        assert not two.services

        await store.update(lambda tx: tx.create(later))
        await two.until(lambda: set(two.networks) == {front.id} and set(two.services) == {web.id, db.id})
        assert set(two.tasks) == {later.id}

        await change_task(store, later.id, state=pb.TASK_STATE_FAILED)
        await two.until(lambda: not two.networks and not two.services)

        await store.update(lambda tx: tx.delete(pb.Task, task.id))
        await one.until(lambda: not one.networks and not one.services)
        await one.close()
        await two.close()


@pytest.mark.parametrize("template", ["{{.Nope}}", "{{.Task.Slot}}" + " " * 2000])
def test_an_endpoint_has_no_hostname_if_the_leader_cannot_expand_the_template(template: str) -> None:
    node, front = a_node("h"), an_overlay()
    web = a_service_on(front)
    web.spec.task_template.container_spec.hostname = template
    store = make_store(node, front, web, an_attached_task(web, node.id, front))

    entry = endpoints_of(store.view, web.id)

    assert entry is not None and [endpoint.hostname for endpoint in entry.endpoints] == [""]


@pytest.mark.parametrize(
    ("template", "reported", "expected"), [("", "", "0123456789ab"), ("{{.Node.Hostname}}", "old", "old")]
)
def test_other_nodes_learn_the_hostname_that_a_container_really_has(template, reported, expected):
    node, front = a_node("renamed"), an_overlay()
    node.description.engine.runtime = "docker"
    web = a_service_on(front)
    web.spec.task_template.container_spec.hostname = template
    task = an_attached_task(web, node.id, front, state=pb.TASK_STATE_STARTING)
    before = endpoint_facts(task)
    task.status.container_status.container_id = "0123456789abcdef"
    task.status.container_status.hostname = reported

    entry = endpoints_of(make_store(node, front, web, task).view, web.id)

    assert [endpoint.hostname for endpoint in entry.endpoints] == [expected]
    assert endpoint_facts(task) != before


async def test_an_entry_has_the_addresses_and_aliases_of_the_service_and_its_tasks() -> None:
    node = a_node("h")
    front = an_overlay()
    web = a_service_on(front)
    web.spec.labels["com.docker.stack.namespace"] = "shop"
    web.spec.task_template.container_spec.hostname = "{{.Service.Name}}-{{.Task.Slot}}-{{.Node.Hostname}}"
    task = an_attached_task(web, node.id, front, slot=3)
    store = make_store(node, front, web, task)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()

        entry = agent.services[web.id]
        assert entry.service_name == "web"
        assert (entry.mode, entry.stack) == (pb.ENDPOINT_MODE_VIP, "shop")
        assert list(entry.networks) == [
            pb.ServiceNetwork(network_id=front.id, virtual_ip="10.0.1.2/24", aliases=["web-alias"])
        ]
        (endpoint,) = entry.endpoints
        assert list(endpoint.networks) == [
            pb.TaskNetwork(network_id=front.id, addresses=["10.0.1.13/24"], aliases=["db"])
        ]
        assert (endpoint.slot, endpoint.hostname) == (3, "web-3-h")
        await agent.close()


async def test_an_entry_has_the_services_address_of_each_family() -> None:
    node = a_node("h")
    front = an_overlay()
    web = a_service_on(front)
    web.endpoint.virtual_ips.add(network_id=front.id, addr="fd00:1::2/64")
    store = make_store(node, front, web, an_attached_task(web, node.id, front))

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()

        (place,) = agent.services[web.id].networks
        assert (place.virtual_ip, place.virtual_ip6) == ("10.0.1.2/24", "fd00:1::2/64")
        await agent.close()


async def test_an_endpoint_goes_from_starting_to_active_to_draining_with_its_task() -> None:
    node = a_node()
    front = an_overlay()
    web = a_service_on(front)
    task = an_attached_task(web, node.id, front, state=pb.TASK_STATE_ASSIGNED)
    peer = an_attached_task(web, node.id, front, slot=2)
    store = make_store(node, front, web, task, peer)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        assert agent.endpoint_states(web.id)[task.id] == STARTING
        assert not any(endpoint.has_begun for endpoint in agent.services[web.id].endpoints)

        await change_task(store, task.id, state=pb.TASK_STATE_STARTING)
        await agent.until(lambda: any(endpoint.has_begun for endpoint in agent.services[web.id].endpoints))
        await change_task(store, task.id, state=pb.TASK_STATE_RUNNING)
        await agent.until(lambda: agent.endpoint_states(web.id)[task.id] == ACTIVE)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await agent.until(lambda: agent.endpoint_states(web.id)[task.id] == DRAINING)
        await change_task(store, task.id, state=pb.TASK_STATE_SHUTDOWN)
        await agent.until(lambda: task.id not in agent.endpoint_states(web.id))
        await agent.close()


async def test_tasks_of_a_removed_service_drain_until_they_have_ended() -> None:
    node = a_node()
    front = an_overlay()
    web, db = a_service_on(front), a_service_on(front, name="db")
    task, peer = an_attached_task(web, node.id, front), an_attached_task(db, node.id, front, slot=2)
    store = make_store(node, front, web, db, task, peer)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()

        await store.update(lambda tx: tx.delete(pb.Service, web.id))
        await agent.until(lambda: agent.endpoint_states(web.id) == {task.id: DRAINING})
        assert not agent.services[web.id].networks
        await change_task(store, task.id, state=pb.TASK_STATE_SHUTDOWN)
        await agent.until(lambda: set(agent.services) == {db.id})
        await agent.close()


async def test_a_shutdown_waits_only_for_nodes_on_the_tasks_networks() -> None:
    own, near, far = a_node("own"), a_node("near"), a_node("far")
    front, back = an_overlay(), an_overlay("back")
    web, other = a_service_on(front), a_service_on(back, name="other")
    task = an_attached_task(web, own.id, front)
    near_task = an_attached_task(web, near.id, front, slot=2)
    far_task = an_attached_task(other, far.id, back, slot=3)
    store = make_store(own, near, far, front, back, web, other, task, near_task, far_task)

    async with leading(store) as dispatcher:
        agents = [await FakeAgent(dispatcher, node.id).connect() for node in (own, near, far)]
        for agent in agents[1:]:
            agent.confirms = False
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        for agent in agents[:2]:
            await agent.until(
                lambda agent=agent: agent.endpoint_states(web.id)[task.id] == DRAINING  # type: ignore[misc]
            )
        await _settle()
        assert agents[0].desired(task.id) == pb.TASK_STATE_RUNNING

        agents[1].confirm()
        await agents[0].until(lambda: agents[0].desired(task.id) == pb.TASK_STATE_SHUTDOWN)

        assert web.id not in agents[2].services
        for agent in agents:
            await agent.close()


async def test_confirming_an_older_version_releases_only_the_shutdowns_of_that_version() -> None:
    own, near = a_node("own"), a_node("near")
    front = an_overlay()
    web = a_service_on(front)
    tasks = [an_attached_task(web, own.id, front, slot=slot) for slot in (1, 2)]
    near_task = an_attached_task(web, near.id, front, slot=3)
    store = make_store(own, near, front, web, near_task, *tasks)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, own.id).connect()
        slow = await FakeAgent(dispatcher, near.id).connect()
        slow.confirms = False
        for task in tasks:
            await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
            await slow.until(
                lambda task=task: slow.endpoint_states(web.id)[task.id] == DRAINING  # type: ignore[misc]
            )
        slow.say(pb.AgentMessage(applied=pb.AssignmentsApplied(version=slow.versions[-2])))

        await agent.until(lambda: agent.desired(tasks[0].id) == pb.TASK_STATE_SHUTDOWN)
        await _settle()
        assert agent.desired(tasks[1].id) == pb.TASK_STATE_RUNNING
        slow.confirm()
        await agent.until(lambda: agent.desired(tasks[1].id) == pb.TASK_STATE_SHUTDOWN)
        await agent.close()
        await slow.close()


async def test_simultaneous_shutdowns_in_several_services_all_wait_for_confirmation() -> None:
    own, near = a_node("own"), a_node("near")
    front = an_overlay()
    services = [a_service_on(front, name=name) for name in ("web", "db", "cache")]
    tasks = [an_attached_task(s, own.id, front, slot=slot) for slot, s in enumerate(services, start=1)]
    near_task = an_attached_task(services[0], near.id, front, slot=9)
    store = make_store(own, near, front, near_task, *services, *tasks)

    def stop_all(transaction: Transaction) -> None:
        for task in tasks:
            changed = pb.Task()
            changed.MergeFrom(transaction.get(pb.Task, task.id) or changed)
            changed.desired_state = pb.TASK_STATE_SHUTDOWN
            transaction.update(changed)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, own.id).connect()
        slow = await FakeAgent(dispatcher, near.id).connect()
        slow.confirms = False
        await store.update(stop_all)
        await slow.until(
            lambda: all(
                slow.endpoint_states(s.id)[t.id] == DRAINING for s, t in zip(services, tasks, strict=True)
            )
        )
        await _settle()
        assert {agent.desired(task.id) for task in tasks} == {pb.TASK_STATE_RUNNING}

        slow.confirm()
        for task in tasks:
            await agent.until(
                lambda task=task: agent.desired(task.id) == pb.TASK_STATE_SHUTDOWN  # type: ignore[misc]
            )
        await agent.close()
        await slow.close()


async def test_only_docker_nodes_are_peers_of_overlays_and_get_the_ingress_network() -> None:
    one, two, process = a_node("one"), a_node("two"), a_node("process")
    ingress = an_overlay("ingress", ingress=True)
    two.ingress.network.id = ingress.id
    two.ingress.addresses.append("10.255.0.9/16")
    store = make_store(one, two, process, ingress)

    async with leading(store) as dispatcher:
        first = await FakeAgent(dispatcher, one.id).connect(address="192.0.2.1", runtime="docker")
        second = await FakeAgent(dispatcher, two.id).connect(address="192.0.2.2", runtime="docker")
        plain = await FakeAgent(dispatcher, process.id).connect(address="192.0.2.3", runtime="process")
        assert not plain.networks

        await first.until(lambda: set(first.nodes) == {one.id, two.id})
        assert first.nodes[two.id] == pb.NodeAddress(
            node_id=two.id,
            address="192.0.2.2",
            ingress_address="10.255.0.9/16",
            other_addresses=[second.source_address],
        )
        assert set(first.networks) == set(second.networks) == {ingress.id}

        await _change(store, one, lambda node: node.ingress.addresses.append("10.255.0.8/16"))
        await second.until(lambda: second.nodes[one.id].ingress_address == "10.255.0.8/16")
        await store.update(lambda tx: tx.delete(pb.Node, two.id))
        await first.until(lambda: set(first.nodes) == {one.id})
        for agent in (first, second, plain):
            await agent.close()


async def test_nodes_with_relays_get_the_addresses_of_all_nodes() -> None:
    engine, process, in_lab = a_node("engine"), a_node("process"), a_node("in-lab")
    store = make_store(engine, process, in_lab)

    async with leading(store) as dispatcher:
        first = await FakeAgent(dispatcher, engine.id).connect(address="192.0.2.1", runtime="docker")
        second = await FakeAgent(dispatcher, process.id).connect(address="192.0.2.2", runtime="process")
        third = await FakeAgent(dispatcher, in_lab.id).connect(address="127.0.0.2", runtime="process")

        for agent in (first, second):
            await agent.until(lambda agent=agent: set(agent.nodes) == {engine.id})
            await agent.until(
                lambda agent=agent: set(agent.nodes_without_overlays) == {process.id, in_lab.id}
            )
        await first.until(lambda: first.nodes_without_overlays[process.id].address == "192.0.2.2")
        assert not third.nodes and not third.nodes_without_overlays

        await _change(
            store, engine, lambda node: setattr(node.description.engine, "without_overlays", "no VXLAN")
        )
        await second.until(lambda: not second.nodes and engine.id in second.nodes_without_overlays)
        for agent in (first, second, third):
            await agent.close()


@pytest.mark.parametrize(
    ("publishes_in_kernel", "address"), [(True, "10.255.0.9/16"), (None, "10.255.0.9/16"), (False, "")]
)
def test_a_node_whose_daemon_publishes_its_ports_has_no_ingress_address(publishes_in_kernel, address):
    """A node of 0.10 does not say."""
    node = a_node()
    node.description.MergeFrom(pb.NodeDescription(publishes_in_kernel=publishes_in_kernel))
    node.description.engine.runtime = "docker"
    node.status.addr = "192.0.2.1"
    node.ingress.addresses.append("10.255.0.9/16")

    (sent,) = pb.ManagerMessage.FromString(address_part(node)).assignments.nodes

    assert sent.ingress_address == address


async def test_allocating_an_address_does_not_resend_the_network() -> None:
    node = a_node()
    front = an_overlay()
    web = a_service_on(front)
    store = make_store(node, front, web, an_attached_task(web, node.id, front))

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await agent.until_addresses_are_settled()
        before = len(agent.versions)

        await _change(store, front, lambda network: network.next_places.append(9))
        await _settle()
        assert len(agent.versions) == before

        await _change(store, front, lambda network: network.spec.labels.update({"tier": "one"}))
        await agent.until(lambda: agent.networks[front.id].spec.labels["tier"] == "one")
        await agent.close()


async def test_published_services_are_sent_to_every_node_with_their_ingress_address() -> None:
    here, there = a_node("here"), a_node("there")
    ingress = an_overlay("ingress", ingress=True)
    web = a_published_service()
    web.endpoint.virtual_ips.add(network_id=ingress.id, addr="10.0.1.2/24")
    task = a_serving_task(web, here.id)
    task.networks_attachments.add(addresses=["10.0.1.3/24"]).network.CopyFrom(ingress)
    starting = an_attached_task(web, here.id, ingress, slot=2, state=pb.TASK_STATE_STARTING)
    store = make_store(here, there, ingress, web, task, starting)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, there.id).connect()

        entry = agent.services[web.id]
        assert [n.virtual_ip for n in entry.networks] == ["10.0.1.2/24"]
        assert agent.endpoint_states(web.id) == {task.id: ACTIVE}
        assert [list(n.addresses) for n in entry.endpoints[0].networks] == [["10.0.1.3/24"]]
        await agent.close()


async def test_a_session_that_fails_while_leaving_a_network_is_removed_from_its_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node, front = a_node(), an_overlay()
    service = a_service_on(front)
    task = an_attached_task(service, node.id, front)
    store = make_store(node, front, service, task)

    def fail(*_: object) -> None:
        raise RuntimeError("a defect")

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await agent.until(lambda: task.id in agent.tasks)
        assert list(dispatcher.sessions.near([front.id]))

        monkeypatch.setattr(NetworkAssignments, "_send_services", fail)
        await store.update(lambda transaction: transaction.delete(pb.Task, task.id))
        await agent.until(lambda: agent.error is not None)

        assert not list(dispatcher.sessions.near([front.id]))
        await agent.close()


async def test_a_nodes_nat_address_is_still_sent_by_a_leader_that_has_not_observed_it() -> None:
    node = a_node()
    node.status.ClearField("addr")
    store = make_store(node)

    for seen_from in ("203.0.113.7", "127.0.0.1"):
        async with leading(store) as dispatcher:
            agent = FakeAgent(dispatcher, node.id)
            agent.source_address = seen_from
            await agent.connect(address="192.0.2.1", runtime="docker")
            await agent.until(partial(contains, agent.nodes, node.id))

            assert agent.nodes[node.id].other_addresses == ["203.0.113.7"]
            await agent.close()


async def test_an_address_that_a_host_gains_is_sent_to_the_nodes() -> None:
    node = a_node()
    store = make_store(node)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect(address="192.0.2.1", runtime="docker")
        await agent.until(lambda: node.id in agent.nodes)
        await _change(store, node, lambda changed: changed.description.host_addresses.append("10.1.0.1"))

        await agent.until(lambda: "10.1.0.1" in agent.nodes[node.id].other_addresses)
        await agent.close()


async def test_a_node_with_a_pending_global_task_misses_no_change_of_a_service() -> None:
    node, other = a_node("node"), a_node("other")
    front, back = an_overlay(), an_overlay("back")
    api, web = a_service_on(front, name="api"), a_service_on(front)
    api.spec.task_template.networks.add(target=back.id)
    old, new = (an_attached_task(api, other.id, front, slot=slot) for slot in (1, 2))
    first, second = (an_attached_task(web, node.id, front, slot=slot) for slot in (3, 4))
    pending = an_attached_task(a_service_on(back, name="global"), node.id, back, state=pb.TASK_STATE_PENDING)
    unallocated = a_task(a_service(), id=pending.id, node_id=node.id, state=pb.TASK_STATE_NEW)
    store = make_store(node, other, front, back, api, web, old, first, unallocated)

    def allocate(task: pb.Task) -> None:
        task.status.state = pb.TASK_STATE_PENDING
        task.networks_attachments.extend(pending.networks_attachments)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await _change(store, unallocated, allocate)
        await change_task(store, first.id, state=pb.TASK_STATE_SHUTDOWN)
        await agent.until(lambda: front.id not in agent.networks)
        await store.update(lambda tx: tx.create(new))
        await change_task(store, old.id, state=pb.TASK_STATE_SHUTDOWN)
        published = a_published_service()
        published.id = published.spec.name = "site"
        await store.update(lambda tx: tx.create(published))
        await agent.until(lambda: published.id in agent.services)

        await store.update(lambda tx: tx.create(second))
        await agent.until(lambda: second.id in agent.tasks)

        assert agent.endpoint_states(api.id) == {new.id: ACTIVE}
        await agent.close()
