"""What both load balancers promise about a series of endpoint tables, and about a new container."""

import asyncio
import random
import socket
import time
from contextlib import closing
from pathlib import Path

import pytest
from dnslib import DNSRecord

from swarmlet.api import pb
from swarmlet.api.networks import ENGINE_RESOLVER
from swarmlet.network.balancer.ipvs import CHAIN, present_routes
from swarmlet.network.netfilter.ruletable import RuleTable
from swarmlet.network.netlink import fdb, ipset, ipvs, links
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.netlink.rtnetlink import RouteSocket
from tests.network.dataplane_host import INGRESS, dataplane_host, network, service, task

NETWORKS = [network(number) for number in range(4)]
CONTAINERS = {200: [1], 201: [1, 2], 202: [2]}
STATES = [pb.ENDPOINT_STATE_ACTIVE] * 3 + [pb.ENDPOINT_STATE_DRAINING, pb.ENDPOINT_STATE_STARTING]


def random_tables(seed, node):
    """Yields tables that differ in one service, in the other node's address, or in an unused network."""
    rng, services, there, on = random.Random(seed), {}, "192.0.2.2", NETWORKS
    for _ in range(40):
        host = rng.randrange(10, 16)
        match rng.randrange(10):
            case 0 if host % 2:
                services.pop(host, None)
            case 1:
                there = f"192.0.2.{rng.randrange(2, 9)}"
            case 2:
                on = NETWORKS[: rng.choice((3, 4))]
            case _:
                # Ports stay published, since IPVS keeps a removed one for a while.
                its = [*rng.sample((1, 2, 3), 2), *([] if host % 2 else [INGRESS])]
                hosts = rng.sample(range(host * 10, host * 10 + 5), rng.randrange(4))
                tasks = [task(h, rng.choice(("there", node.node_id)), its, rng.choice(STATES)) for h in hosts]
                services[host] = service(host, its, tasks)
        yield node.table(services.values(), on, there)


def nftables_state(table):
    """Returns the elements that packets can reach, without the numbers of their round-robin chains."""
    elements = RuleTable(table, dict).present() or ()
    sizes = {key: value.split("_")[1] for _, key, value in elements if value.startswith("goto")}
    return {
        (name, key, sizes[key] if value.startswith("goto") else value)
        for name, key, value in elements
        if not name.startswith("backends") or name == f"backends_{sizes.get(key.rpartition(' . ')[0])}"
    }


def overlay_state():
    with RouteSocket() as kernel:
        index = links.find_link(kernel, name="vxlan0").index
        entries = fdb.list_forwarding(kernel)[0] + fdb.list_neighbours(kernel, index)
    return {(entry.mac, entry.address) for entry in entries if entry.link == index}


def connect_by_name(name):
    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.settimeout(20)
        resolver.connect((ENGINE_RESOLVER, 53))
        resolver.send(DNSRecord.question(name).pack())
        address = str(DNSRecord.parse(resolver.recv(512)).a.rdata)
    return socket.create_connection((address, 80), 5)


class UpdatesContract:
    balancer: str

    async def state_after(self, seed, selection):
        """Applies some of the seed's tables to a new node. Returns what its kernel and its resolver have."""
        async with dataplane_host(self.balancer) as node:
            first, *others = list(random_tables(seed, node))[selection]
            await node.plane.apply(first)
            running = [asyncio.create_task(node.start_container(*entry)) for entry in CONTAINERS.items()]
            rng = random.Random(seed)
            for table in others:
                running.append(asyncio.create_task(node.plane.apply(table)))
                await (running[-1] if rng.random() < 0.7 else asyncio.sleep(0))
            await asyncio.gather(*running)
            await asyncio.gather(node.until_plugged(), *node.plane._reconciler._background.tasks)
            state = {"names": node.plane._sandboxes._responder._table._zones}
            for path in await asyncio.to_thread(list, Path("/run/netns").glob(node.overlays._prefix + "*")):
                with closing(Namespace(path)) as overlay:
                    state[path.name[-4:]] = await overlay.run(overlay_state)
            for host, container in node.containers.items():
                state[host] = await container.run(self.balancer_state)
            state["ports"] = await node.plane._ports.run(self.ports_state)
            return state

    def balancer_state(self):
        if self.balancer == "ipvs":
            return ipvs.services(), ipset.IpSet(CHAIN, ipset.ADDRESSES).present(), present_routes()
        return nftables_state("swarmlet")

    def ports_state(self):
        return ipvs.services() if self.balancer == "ipvs" else nftables_state("swarmlet_ingress")

    @pytest.mark.parametrize("seed", range(3))
    async def test_a_series_of_partial_updates_ends_like_one_full_update(self, seed):
        partial = await self.state_after(seed, slice(None))
        full = await self.state_after(seed, slice(-1, None))

        assert partial == full
        assert full["ports"] and full[201] and full["4096"]

    async def test_a_new_endpoint_is_written_only_to_the_containers_on_its_network(self, monkeypatch):
        async with dataplane_host(self.balancer) as node:
            other = service(11, [2], [task(110, "there", [2])])
            await node.plane.apply(node.table([service(10, [1], []), other], NETWORKS))
            for entry in CONTAINERS.items():
                await node.start_container(*entry)
            await node.until_plugged()
            entered, submit = set(), Namespace._submit
            monkeypatch.setattr(
                Namespace, "_submit", lambda self, work: entered.add(self.path.name) or submit(self, work)
            )

            await node.plane.apply(node.table([service(10, [1], [task(100, "there", [1])]), other], NETWORKS))

            assert {name.rpartition("-")[2] for name in entered} == {"4097", "200", "201"}

    async def test_a_programs_first_connection_works_however_slow_the_daemon_is(self, monkeypatch):
        async with dataplane_host(self.balancer) as node:
            await node.plane.apply(node.table([service(10, [2], [task(100, node.node_id, [2])])], NETWORKS))
            server = await node.start_container(100, [2])
            spec_for = node.plane._sandboxes._spec_for
            monkeypatch.setattr(
                node.plane._sandboxes, "_spec_for", lambda box: time.sleep(0.3) or spec_for(box)
            )

            with server.call(lambda: socket.create_server(("", 80))) as listener:
                client = await node.start_container(200, [1, 2])
                with await client.run(lambda: connect_by_name("s10")), listener.accept()[0] as accepted:
                    assert accepted.getpeername()[0] == "10.77.2.200"
