"""Gives containers a new interface if the one that they had on a network was deleted.

Name, MAC and addresses are those that the engine had given to the old one, so the engine finds it when the
container ends. Established connections continue.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from ipaddress import IPv4Interface, IPv6Interface
from itertools import count
from pathlib import Path

import structlog

from swarmlet.api.errors import NotFound
from swarmlet.api.networks import IPNetwork
from swarmlet.network.attachments import Endpoint
from swarmlet.network.ingress.routing_mesh import Attach
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.netlink.namespaces import Namespace, is_sandbox
from swarmlet.network.overlay_spec import Interface, mac_of

_ACTION = "to give a container its interface again"
_OWN_NAMESPACE = Path("/proc/self/ns/net")
_IPV6_SETTINGS = Path("/proc/sys/net/ipv6/conf")
_NO_DUPLICATE_DETECTION = 2
"""For IPv6 addresses (linux/if_addr.h); it means nothing for others."""

log = structlog.get_logger(__name__)


async def plug_in_again(
    attach: Attach,
    lost: Iterable[tuple[str, str]],
    joined: Iterable[Endpoint],
    other_subnets: Callable[[Endpoint], Sequence[IPNetwork]] = lambda _: (),
    *,
    host: Path = _OWN_NAMESPACE,
) -> int:
    """Recreates the overlay interfaces that containers have lost, and returns how many it has restored.

    `lost` has the network id and MAC address of each interface. `attach` creates interfaces in the namespace
    `host`. Skips containers that the engine has not connected yet, or has disconnected. Raises SwarmletError
    or OSError at the first failure.
    """
    by_place = {
        (endpoint.network_id, mac_of(endpoint.ip)): endpoint for endpoint in joined if endpoint.sandbox
    }
    restored = 0
    for location in lost:
        container = by_place.get(location)
        if container is None or not is_sandbox(Path(container.sandbox)):
            continue
        interface = await attach(*location)
        with suppress(NotFound):
            # The container may have ended meanwhile.
            addresses: list[Interface] = [IPv4Interface(container.address)]
            if container.address6:
                addresses.append(IPv6Interface(container.address6))
            await asyncio.to_thread(
                _plug_in, host, Path(container.sandbox), interface, addresses, other_subnets(container)
            )
            log.warning("restored a container's interface", address=container.address)
            restored += 1
    return restored


def _plug_in(
    host: Path, sandbox: Path, interface: str, addresses: Sequence[Interface], subnets: Sequence[IPNetwork]
) -> None:
    """Moves the interface into the container's namespace, and configures it. Blocking."""
    with closing(Namespace(sandbox)) as inside, closing(Namespace(host)) as outside, sandbox.open() as file:
        name = inside.call(_free_name)
        outside.call(lambda: _move_to_namespace(interface, file.fileno(), name))
        inside.call(lambda: _set_up(name, addresses, subnets))


def _move_to_namespace(interface: str, namespace: int, name: str) -> None:
    with netlink(_ACTION) as kernel:
        (index,) = kernel.link_lookup(ifname=interface)
        kernel.link("set", index=index, net_ns_fd=namespace, ifname=name)


def _free_name() -> str:
    """Returns the first unused interface name `ethN`, as the engine would choose it."""
    with netlink(_ACTION) as kernel:
        taken = {link.get_attr("IFLA_IFNAME") for link in kernel.get_links()}
    return next(name for number in count() if (name := f"eth{number}") not in taken)


def _set_up(name: str, addresses: Sequence[Interface], subnets: Sequence[IPNetwork]) -> None:
    """Brings the interface up with these addresses, and routes to `subnets`. Deletes it on failure."""
    with netlink(_ACTION) as kernel:
        (index,) = kernel.link_lookup(ifname=name)
        try:
            for address in addresses:
                if address.version == 6:
                    # The engine turns IPv6 off for all interfaces but those with such an address.
                    (_IPV6_SETTINGS / name / "disable_ipv6").write_text("0")
                kernel.addr(
                    "add",
                    index=index,
                    address=str(address.ip),
                    prefixlen=address.network.prefixlen,
                    flags=_NO_DUPLICATE_DETECTION,
                )
            kernel.link("set", index=index, state="up")
            for subnet in subnets:
                kernel.route("add", dst=str(subnet), oif=index, scope="link")
        except BaseException:
            # The next sync would take a half-configured interface for a whole one.
            kernel.link("del", index=index)
            raise
