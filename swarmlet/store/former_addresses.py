"""Remembers the virtual IPs of removed services, because clients such as nginx resolve a name only once.

`control` records them, and the allocator gives them back. They are preferences, not reservations: a network
without other free addresses assigns them to anybody.
"""

from swarmlet.api import pb
from swarmlet.store.transaction import Transaction

FORMER_ADDRESSES_MAX = 64
"""The limit per network. The network object is rewritten for every address that is assigned."""


def remember_virtual_ips(tx: Transaction, service: pb.Service) -> None:
    """Records the virtual IPs of a service that is being removed, and forgets the oldest beyond the limit."""
    for vip in service.endpoint.virtual_ips:
        network = tx.get(pb.Network, vip.network_id)
        if network is None or network.spec.ingress:
            continue
        with tx.edit(network) as changed:
            forget_address(changed, vip.addr)
            changed.former_virtual_ips.add(service_name=service.spec.name, addr=vip.addr)
            del changed.former_virtual_ips[:-FORMER_ADDRESSES_MAX]


def former_address(network: pb.Network, service_name: str, family: int) -> str | None:
    """Returns the last virtual IP of this IP version that a service of this name had. It may be in use."""
    for former_ip in reversed(network.former_virtual_ips):
        if former_ip.service_name == service_name and (6 if ":" in former_ip.addr else 4) == family:
            return former_ip.addr
    return None


def forget_address(network: pb.Network, address: str) -> None:
    """Removes an address from the network's former virtual IPs."""
    for position, former_ip in enumerate(network.former_virtual_ips):
        if former_ip.addr == address:
            del network.former_virtual_ips[position]
            return
