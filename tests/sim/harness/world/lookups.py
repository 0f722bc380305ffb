"""Where a container's connections to a name go, by the real resolver and its node's endpoint table."""

import random
from ipaddress import ip_address, ip_interface

from dnslib import DNSRecord

from swarmlet.api import pb
from swarmlet.network.dns.responder import Responder
from swarmlet.network.virtual_services import Address
from tests.sim.harness.world.cluster_world import ClusterWorld


def addresses_of(task: pb.Task) -> dict[str, Address]:
    """Returns the task's addresses by network id, except those that its engine assigns."""
    places = (place for place in task.networks_attachments if place.addresses)
    return {place.network.id: ip_interface(place.addresses[0]).ip for place in places}


class Resolver:
    """The DNS and the balancer of one container, as they are now."""

    def __init__(self, world: ClusterWorld, caller: pb.Task) -> None:
        self._proxy = world.hosts[caller.node_id].daemon.proxy
        self._table = self._proxy.table
        desired = self._proxy.reader.read(self._table)
        self._own = addresses_of(caller)
        self._backends = {service.address: service.active for service in desired.virtual_services(self._own)}
        self._responder = Responder(random.Random(1))
        self._responder.use(desired.names)

    @property
    def is_current(self) -> bool:
        return self._table is self._proxy.table

    def is_forwarded(self, name: str) -> bool:
        """Whether the name is left to the engine's resolver."""
        return not isinstance(self._respond(name), bytes)

    def _respond(self, name: str) -> object:
        return self._responder.respond(bytes(DNSRecord.question(name).pack()), self._own, over_tcp=False)

    def targets(self, name: str) -> set[Address]:
        """Returns where connections end. A virtual address without backends stands for itself."""
        answer = self._respond(name)
        records = DNSRecord.parse(answer).rr if isinstance(answer, bytes) else []
        found = [ip_address(str(record.rdata)) for record in records]
        return {target for address in found for target in self._backends.get(address) or [address]}
