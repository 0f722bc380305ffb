"""The short story of a node on a kernel as users have it, with IPVS and nftables. Tests run in file order.

The other files of this directory go into the details, on demand.
"""

import random
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from ipaddress import IPv4Address, IPv4Interface

import pytest

from swarmlet.network.balancer.factory import choose_balancer
from swarmlet.network.diagnostics.probes import ECHO_BYTES_MIN, echo, echo_socket
from swarmlet.network.ingress import nftables
from swarmlet.network.ingress.ipvs import IPVS
from swarmlet.network.ingress.isolation import TargetPort, ingress_filter
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.ingress.routing_mesh import choose_backend
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink import ipvs
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.virtual_services import VirtualService
from tests.ipvs.encrypted_overlay import ESP, A, B, Encrypted, generation
from tests.network.mesh import NODES, TARGET, Mesh, serving_mesh
from tests.network.namespace_hosts import Client, again
from tests.network.overlaying import cluster

pytestmark = pytest.mark.root

PORT, PRESERVING, VIP = 8080, 8081, "10.98.0.100"
PAUSE_SECONDS = 0.02


@pytest.fixture(scope="module")
def built() -> Iterator[Mesh]:
    """As the release before this one has set it up: with nftables."""
    with serving_mesh(NFTABLES) as built:
        yield built


async def publish(built: Mesh, *tasks: str, draining: tuple[str, ...] = ()) -> None:
    await built.publish(
        built.port(PORT, *tasks, draining=draining),
        built.port(PRESERVING, *tasks, draining=draining, preserves_source=True),
    )


@contextmanager
def no_request_fails(built: Mesh) -> Iterator[None]:
    """Asks at both ports of both nodes all the time: from before the block until after it."""
    outcomes: Counter[str] = Counter()
    ended, requested = threading.Event(), threading.Event()

    def ask() -> None:
        while not ended.wait(PAUSE_SECONDS):
            try:
                built.client.send_request(
                    built.address_of(random.choice(NODES)), random.choice((PORT, PRESERVING))
                )
                outcomes["answered"] += 1
            except OSError as error:
                outcomes[repr(error)] += 1
            requested.set()

    asking = threading.Thread(target=ask)
    asking.start()
    try:
        requested.wait()
        yield
        requested.clear()
        requested.wait()
    finally:
        ended.set()
        asking.join()
    assert list(outcomes) == ["answered"]


async def test_ipvs_is_chosen_for_service_addresses_and_for_the_mesh() -> None:
    assert choose_balancer().name == "ipvs"
    assert await choose_backend() == (IPVS, "")


async def test_an_upgraded_node_changes_to_ipvs_without_losing_a_request(built: Mesh) -> None:
    for task in built.tasks.values():
        own = IPv4Interface(f"{task.address}/24")
        task.host.run(lambda own=own: ingress_filter().write(own, [TargetPort("tcp", TARGET)]))
    await publish(built, "red")
    requested = built.address_of("one")
    with (
        built.client.connect(requested, PORT) as held,
        built.client.connect(requested, PRESERVING) as preserved,
    ):
        with no_request_fails(built):
            for node in NODES:
                built.replace_daemon(node, IPVS)
            await publish(built, "red")

        assert again(held) == ("red", str(built.nodes["one"].address.ip))
        assert again(preserved) == ("red", built.client.host.address)
    with closing(Namespace(built.names("one").namespace)) as inside:
        assert {service.port for service in inside.call(ipvs.services)} == {PORT, PRESERVING}
        assert inside.call(lambda: Nft().listed(f"list table ip {nftables.TABLE}")) is None


async def test_a_task_is_replaced_under_load_and_keeps_its_connections_while_it_drains(built: Mesh) -> None:
    requested = built.address_of("one")
    await publish(built, "red", draining=("green",))
    with built.client.connect(requested, PORT) as held, no_request_fails(built):
        await publish(built, "red", "green")
        await publish(built, "green", draining=("red",))

        assert again(held)[0] == "red"
        assert built.client.send_request(requested, PORT) == ("green", str(built.nodes["one"].address.ip))
        assert built.client.send_request(requested, PRESERVING) == ("green", built.client.host.address)


async def test_a_node_answers_the_probe_of_a_node_that_has_no_leader(built: Mesh) -> None:
    there, nobody = ((ip, ECHO_BYTES_MIN) for ip in (built.nodes["two"].address.ip, IPv4Address(VIP)))

    with await built.nodes["one"].ingress.namespace.run(echo_socket) as sock:
        responses = await echo(sock, [there, nobody], random.Random())

    assert (list(responses.answered), responses.refused) == ([there], {})


async def test_connections_to_a_task_that_is_gone_are_reset(built: Mesh) -> None:
    with built.client.connect(built.address_of("one"), PORT) as held:
        again(held)

        await publish(built, "red")

        with pytest.raises(ConnectionResetError):
            again(held)


@pytest.mark.parametrize(("first", "then"), [("ipvs", "nftables"), ("nftables", "ipvs")])
def test_a_container_keeps_its_balancer_and_its_connections(built: Mesh, first: str, then: str) -> None:
    caller = built.add_task(first, "one", 20 + len(built.tasks))
    services = [VirtualService(IPv4Address(VIP), caller.address, (built.tasks["red"].address,))]
    with closing(caller.host.run(choose_balancer(first).make)) as balancer:
        assert balancer.name == first
        caller.host.run(lambda: balancer.sync(services))

    with Client(caller.host).connect(VIP, TARGET) as held:
        with closing(caller.host.run(choose_balancer(then).make)) as successor:
            caller.host.run(lambda: successor.sync(services))

        assert successor.name == first
        assert again(held) == ("red", str(caller.address))


@pytest.mark.ipvs
async def test_an_encrypted_network_sends_only_esp_packets() -> None:
    async with cluster(A, B) as made:
        pair = Encrypted(made)
        await pair.start(generation(1))
        with pair.wire() as wire:
            pair.send_canary()

            assert pair.pings()
            assert wire.protocols() == {ESP}
            assert not wire.has_canary()
