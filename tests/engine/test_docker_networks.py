import docker
import pytest

from swarmlet.api import networks, pb
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.networks.engine_networks import NETWORK_LABEL
from tests.engine.daemons import Daemon, client, daemon, make_task, prepared, started, status_of
from tests.engine.engine import FREE_SUBNET

pytestmark = pytest.mark.engine

__all__ = ["client", "daemon"]

SLEEPER = ("sleep", "3600")


def predefined(name: str, driver: str) -> pb.Network:
    spec = pb.NetworkSpec(name=name, labels={networks.PREDEFINED_LABEL: "true"})
    spec.driver_configuration.name = driver
    return pb.Network(id=f"id-{name}", spec=spec)


def local_bridge(network_id: str, name: str, subnet: str = "") -> pb.Network:
    network = pb.Network(id=network_id, spec=pb.NetworkSpec(name=name))
    network.spec.driver_configuration.name = "bridge"
    if subnet:
        network.spec.ipam_options.configs.add(subnet=subnet)
    return network


def on(task: pb.Task, *found: pb.Network) -> pb.Task:
    for network in found:
        task.networks_attachments.add(aliases=["db"]).network.CopyFrom(network)
    return task


def connected(client: docker.APIClient, container: str) -> set[str]:
    return set(client.inspect_container(container)["NetworkSettings"]["Networks"])


def made(client: docker.APIClient, network_id: str) -> list[str]:
    return [each["Name"] for each in client.networks(filters={"label": f"{NETWORK_LABEL}={network_id}"})]


@pytest.mark.parametrize(("name", "driver"), [("host", "host"), ("none", "null"), ("bridge", "bridge")])
async def test_tasks_can_use_the_engines_predefined_networks(
    daemon: Daemon, client: docker.APIClient, name: str, driver: str
) -> None:
    runtime = daemon()

    controller = await started(runtime, on(make_task(*SLEEPER), predefined(name, driver)))

    assert connected(client, status_of(controller).container_id) == {name}
    await controller.remove()
    assert [each["Name"] for each in client.networks(names=[f"^{name}$"])] == [name]


async def test_a_network_is_created_with_its_first_task_and_removed_with_its_last(
    daemon: Daemon, client: docker.APIClient
) -> None:
    runtime = daemon()
    network = local_bridge("net-shared", "net-shared")

    first = await started(runtime, on(make_task(*SLEEPER), network))
    second = await started(runtime, on(make_task(*SLEEPER), network))
    containers = [status_of(each).container_id for each in (first, second)]
    await first.remove()

    assert made(client, network.id) == ["net-shared"]
    assert connected(client, containers[1]) == {"net-shared"}
    await second.remove()
    assert made(client, network.id) == []


async def test_a_task_is_on_all_of_its_networks(daemon: Daemon, client: docker.APIClient) -> None:
    runtime = daemon()
    found = [local_bridge(f"net-{name}", f"net-{name}") for name in ("one", "two", "three")]

    controller = await started(runtime, on(make_task(*SLEEPER), *found))

    assert connected(client, status_of(controller).container_id) == {"net-one", "net-two", "net-three"}
    await controller.remove()
    assert [made(client, each.id) for each in found] == [[], [], []]


async def test_an_interrupted_task_preparation_is_completed_by_the_next_daemon(
    daemon: Daemon, client: docker.APIClient
) -> None:
    found = [local_bridge(f"net-{name}", f"net-{name}") for name in ("here", "late")]
    task = on(make_task(*SLEEPER), *found)
    runtime = daemon()
    controller = await prepared(runtime, task)
    container = status_of(controller).container_id
    client.disconnect_container_from_network(container, "net-late")

    again = await started(daemon(), task)

    assert status_of(again).container_id == container
    assert connected(client, container) == {"net-here", "net-late"}
    await again.remove()


async def test_a_network_gets_a_suffix_if_its_name_is_taken_on_the_engine(
    daemon: Daemon, client: docker.APIClient
) -> None:
    theirs = client.create_network("net-taken")["Id"]
    try:
        controller = await started(daemon(), on(make_task(*SLEEPER), local_bridge("0123456789", "net-taken")))

        assert connected(client, status_of(controller).container_id) == {"net-taken-01234567"}
        await controller.remove()
    finally:
        client.remove_network(theirs)


async def test_a_subnet_is_reused_if_only_ended_tasks_are_on_its_old_network(
    daemon: Daemon, client: docker.APIClient
) -> None:
    runtime = daemon()
    before = await started(runtime, on(make_task(*SLEEPER), local_bridge("net-old", "net-old", FREE_SUBNET)))
    await before.terminate()

    after = await started(runtime, on(make_task(*SLEEPER), local_bridge("net-new", "net-new", FREE_SUBNET)))

    assert connected(client, status_of(after).container_id) == {"net-new"}
    await before.remove()
    await after.remove()


async def test_a_node_without_overlays_rejects_tasks_on_them_and_says_why(daemon: Daemon) -> None:
    runtime = daemon()
    runtime.set_overlay_support("no such thing in this kernel", "", "")
    overlay = pb.Network(id="net-overlay", spec=pb.NetworkSpec(name="front"))

    with pytest.raises(
        TaskRejected, match="front is not available on this node: no such thing in this kernel"
    ):
        await prepared(runtime, on(make_task(*SLEEPER), overlay))


async def test_a_node_without_overlays_ignores_a_tasks_ingress_attachment(
    daemon: Daemon, client: docker.APIClient
) -> None:
    runtime = daemon()
    ingress = pb.Network(id="net-ingress", spec=pb.NetworkSpec(name="ingress", ingress=True))

    controller = await started(runtime, on(make_task(*SLEEPER), ingress))

    assert connected(client, status_of(controller).container_id) == {"bridge"}
