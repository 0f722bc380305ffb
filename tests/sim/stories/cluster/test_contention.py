"""Commands beside a busy leader, and ports that an earlier release has accepted twice."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import pytest

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.scenario import cluster
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec

SYNC_SECONDS = 0.05
SYNCS_MAX = 6
"""How long a command may take: it waits for earlier entries and commands, and then commits its own."""


@story(cluster, workers=7)
async def test_no_command_starves_while_many_tasks_start(stage):
    await start_tasks_beside_commands(stage, 200)


@pytest.mark.slow
@story(cluster, workers=17)
async def test_no_command_starves_while_a_thousand_tasks_start(stage):
    await start_tasks_beside_commands(stage, 1000)


async def start_tasks_beside_commands(stage, count):
    world, leader = stage.world, stage.world.leader()
    for name in world.manager_names:
        world.slow_disk(name, SYNC_SECONDS, share_min=0.5)
    # Each task takes an address, and so rewrites the network.
    network = pb.NetworkSpec(name="wide", ipam_options={"configs": [{"subnet": "10.80.0.0/20"}]})
    await stage.write("create_network", pb.CreateNetworkRequest(spec=network))
    spec = a_spec("many", count)
    spec.task_template.networks.add(target="wide")
    service_id = await stage.begin_service(spec)

    async def read_everything(number):
        """A check that somebody may add: it reads all tasks, nodes and networks."""

        def change(tx):
            counts = f"{len(tx.view.tasks)} {len(tx.view.nodes)} {len(tx.view.networks)}"
            tx.create(pb.Config(id=f"c{number}", spec={"name": f"c{number}", "data": counts.encode()}))

        await leader.store.update(change)

    async def publish(number):
        spec = a_spec(f"s{number}", 0)
        spec.endpoint_spec.ports.add(
            published_port=9000 + number, protocol=pb.PORT_PROTOCOL_UDP, target_port=1
        )
        await leader.control.create_service(pb.CreateServiceRequest(spec=spec))

    async def update(number):
        """It reads the service's tasks."""
        service = leader.store.view.services.get(service_id)
        request = pb.UpdateServiceRequest(
            service_id=service_id, version=service.version.index, spec=service.spec
        )
        request.spec.labels["round"] = str(number)
        await leader.control.update_service(request)

    async def label_node(number):
        node = leader.store.view.nodes.get("w0")
        request = pb.UpdateNodeRequest(node_id="w0", version=node.version.index, spec=node.spec)
        request.spec.labels["round"] = str(number)
        await leader.control.update_node(request)

    async def repeat(command):
        durations = []
        while len(stage.running(service_id)) < count:
            began = world.time()
            await world.in_process(leader.address, lambda: command(len(durations)))
            durations.append(world.time() - began)
            await asyncio.sleep(4 * SYNC_SECONDS)
        return durations

    async with asyncio.timeout(60):
        of_commands = await asyncio.gather(*map(repeat, (read_everything, publish, update, label_node)))

    for durations in of_commands:
        assert len(durations) >= 2 and max(durations) < SYNCS_MAX * SYNC_SECONDS


@story(cluster, workers=1)
async def test_a_burst_of_service_creations_with_routes_delays_no_other_write(stage):
    world, leader = stage.world, stage.world.leader()
    for name in world.manager_names:
        world.slow_disk(name, SYNC_SECONDS, share_min=0.5)

    async def create(name, *routes):
        spec = a_spec(name, 0)
        spec.endpoint_spec.routes.extend(routes)
        await leader.control.create_service(pb.CreateServiceRequest(spec=spec))

    async def others():
        await create("plain")
        node = leader.store.view.nodes.get("w0")
        request = pb.UpdateNodeRequest(node_id="w0", version=node.version.index, spec=node.spec)
        request.spec.labels["a"] = "b"
        await leader.control.update_node(request)

    creations = (
        partial(create, f"s{number}", pb.Route(host=f"h{number}.test", target_port=80))
        for number in range(20)
    )
    burst = asyncio.gather(*(world.in_process(leader.address, creation) for creation in creations))
    await asyncio.sleep(0.01)
    began = world.time()
    await world.in_process(leader.address, others)

    assert world.time() - began < SYNCS_MAX * SYNC_SECONDS
    await burst
    # These nodes cannot run the router.
    for service in leader.store.view.services.find("routed", True):
        await stage.write("remove_service", pb.RemoveServiceRequest(service_id=service.id))


@asynccontextmanager
async def port_accepted_twice(_name, directory):
    """`holder` has port 8080, and the specs of `new` and `moved` ask for it too. `moved` has 8081."""
    async with operating(directory, managers=1, workers=1) as operator:
        await operator.run("service create -d --no-resolve-image --name holder -p 8080:80 ok:1")
        await operator.run("service create -d --no-resolve-image --name moved -p 8081:80 ok:1")
        await asyncio.sleep(5)
        leader = operator.world.leader()

        def accept(tx):
            spec = tx.view.services.by_name("holder").spec
            with tx.edit(tx.view.services.by_name("moved")) as moved:
                moved.spec.endpoint_spec.CopyFrom(spec.endpoint_spec)
            service = pb.Service(id="z" * 25, spec=spec, spec_version={"index": 1})
            service.spec.name = "new"
            tx.create(service)

        await operator.world.in_process(leader.address, lambda: leader.store.update(accept))
        await asyncio.sleep(120)
        yield operator


def served_ports(operator):
    """Returns the published ports of each service, on which all nodes must agree."""
    first, *others = (
        {entry.service_name: [port.published_port for port in entry.ports] for entry in table if entry.ports}
        for table in (host.daemon.proxy.table.services for host in operator.world.hosts.values())
    )
    assert all(ports == first for ports in others)
    return first


@story(port_accepted_twice)
async def test_the_service_that_owns_a_contested_port_keeps_it_and_can_be_updated(operator):
    assert served_ports(operator) == {"holder": [8080], "moved": [8081]}

    for command in (
        "service scale -d holder=2",
        "service update -d --no-resolve-image --image ok:2 --publish-add 8082:81 holder",
    ):
        assert (await operator.run(command)).status == 0
    await asyncio.sleep(30)

    assert served_ports(operator) == {"holder": [8080, 8082], "moved": [8081]}
    assert (await operator.run("service rollback -d holder")).status == 0


@story(port_accepted_twice)
async def test_status_lists_services_that_lost_a_contested_port_until_its_advice_is_followed(operator):
    screen = (await operator.run("status")).stdout

    assert "new cannot publish port 8080/tcp" in screen and "moved cannot publish port 8080/tcp" in screen
    assert "in use by service holder" in screen and "Provide a node" not in screen

    await operator.run("service rm holder moved")
    await asyncio.sleep(30)

    assert served_ports(operator) == {"new": [8080]}
    assert (await operator.run("status")).status == 0
