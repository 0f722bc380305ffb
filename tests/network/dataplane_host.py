"""A node's real data plane in namespaces. It plays the engine, and plugs namespaces in as containers."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from pyroute2 import IPRoute

from swarmlet.api import networks, pb
from swarmlet.network import dataplane
from swarmlet.network.balancer.factory import choose_balancer
from swarmlet.network.ingress import published_ports
from swarmlet.network.ingress.routing_mesh import Ingress
from swarmlet.network.netlink import namespaces
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.proxy.server import PortProxy
from swarmlet.network.table import EndpointTable
from tests.network.namespace_hosts import segment

INGRESS = 0
"""Networks have numbers. Network N has the id nN and the subnet 10.77.N.0/24."""


def network(number: int) -> pb.Network:
    made = pb.Network(id=f"n{number}", spec=pb.NetworkSpec(name=f"net{number}", ingress=number == INGRESS))
    made.driver_state.name = networks.OVERLAY
    made.driver_state.options[networks.VXLAN_IDS_OPTION] = str(4096 + number)
    made.ipam_options.configs.add(subnet=f"10.77.{number}.0/24", gateway=f"10.77.{number}.1")
    return made


def task(host: int, node_id: str, on: Sequence[int], state=pb.ENDPOINT_STATE_ACTIVE) -> pb.TaskEndpoint:
    """Returns a task whose address on each of the networks ends with `host`."""
    places = [pb.TaskNetwork(network_id=f"n{n}", addresses=[f"10.77.{n}.{host}/24"]) for n in on]
    return pb.TaskEndpoint(task_id=f"t{host}", node_id=node_id, state=state, networks=places, slot=host)


def service(host: int, on: Sequence[int], tasks: Sequence[pb.TaskEndpoint]) -> pb.ServiceEndpoints:
    """Returns a service whose virtual IPs end with `host`. On the ingress network it has a published port."""
    made = pb.ServiceEndpoints(service_id=f"s{host}", service_name=f"s{host}", endpoints=tasks)
    for number in on:
        made.networks.add(network_id=f"n{number}", virtual_ip=f"10.77.{number}.{host}/24")
    if INGRESS in on:
        # SCTP, whose ports the daemon does not reserve with sockets in the test's own namespace.
        made.ports.add(
            protocol=pb.PORT_PROTOCOL_SCTP,
            publish_mode=pb.PUBLISH_MODE_INGRESS,
            published_port=9000 + host,
            target_port=80,
        )
    return made


class DataplaneHost:
    def __init__(self, directory: Path, host: Namespace, address: str, balancer: str) -> None:
        self.node_id = directory.name
        self.containers: dict[int, Namespace] = {}
        self.overlays = Overlays(self.node_id, host=host.path)
        self.plane = dataplane.KernelDataplane(
            node_id=self.node_id,
            address=IPv4Address(address),
            state=directory / "attachments.json",
            make_balancer=choose_balancer(balancer).make,
            ports=PortProxy("127.0.0.1"),
            rng=random.Random(1),
            overlays=self.overlays,
            plugins=directory / "plugins",
        )
        self._host, self._address = host, address

    def table(self, services, on: Sequence[pb.Network], there: str = "192.0.2.2") -> EndpointTable:
        """Returns a table with this node, and the node "there" at the given address."""
        nodes = [
            pb.NodeAddress(node_id=self.node_id, address=str(self._address), ingress_address="10.77.0.2/24"),
            pb.NodeAddress(node_id="there", address=there, ingress_address="10.77.0.3/24"),
        ]
        return EndpointTable(
            list(services), {made.id: made for made in on}, {node.node_id: node for node in nodes}
        )

    async def start_container(self, host: int, on: Sequence[int]) -> Namespace:
        """Plugs a container in as Engine 28 does, and returns when the engine would start its program."""
        path = Path(f"/run/netns/{self.node_id}-{host}")
        await asyncio.to_thread(namespaces.make, path)
        container = self.containers[host] = Namespace(path)
        await container.run(partial(_set_link, "lo", state="up"))
        driver = self.plane.driver
        for number in on:
            endpoint, address = f"e{host}.{number}", IPv4Interface(f"10.77.{number}.{host}/24")
            await driver.network_created(f"engine{number}", {networks.ENGINE_NETWORK_OPTION: f"n{number}"})
            await driver.attach(f"engine{number}", endpoint, address, {networks.ENGINE_TASK_OPTION: "task"})
            name = await driver.join(endpoint, path)
            await self._host.run(partial(_set_link, name, net_ns_fd=path.name))
            await container.run(partial(_configure, name, address))
        return container

    async def until_plugged(self) -> None:
        """Waits until all containers have had their first sync."""
        await asyncio.gather(*self.plane._sandboxes._background.tasks)


@asynccontextmanager
async def dataplane_host(balancer: str) -> AsyncIterator[DataplaneHost]:
    """Yields a started node that makes no repairs by itself."""
    with TemporaryDirectory(prefix="swt") as directory, segment("node") as made:
        host = made.hosts["node"]
        node = DataplaneHost(Path(directory), host.namespace, host.address, balancer)
        try:
            with patch.object(published_ports, "Ingress", partial(Ingress, host=host.namespace.path)):
                await node.plane.start(balancer=balancer)
            await node.plane._background.cancel()
            yield node
        finally:
            await node.plane.clear()
            await node.plane.close()
            for container in node.containers.values():
                container.close()
                namespaces.release(container.path)


def _set_link(name: str, **settings: object) -> None:
    with IPRoute() as kernel:
        kernel.link("set", index=socket.if_nametoindex(name), **settings)


def _configure(name: str, address: IPv4Interface) -> None:
    index = socket.if_nametoindex(name)
    with IPRoute() as kernel:
        kernel.addr("add", index=index, address=str(address.ip), prefixlen=address.network.prefixlen)
        kernel.link("set", index=index, state="up")
