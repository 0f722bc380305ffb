"""The address or interface that a node was given for the packets of containers (`--data-path-addr`).

A tunnel's interface may appear after the daemon has started, or vanish and return. What was last seen of it
is saved, so that the node keeps its address and MTU meanwhile, also after a reboot.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from ipaddress import IPv4Address
from pathlib import Path

import structlog

from swarmlet.api import pb
from swarmlet.network.netlink import fdb, links, underlay
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.util.files import replace_file

NO_ADDRESS = IPv4Address("192.0.0.8")
"""The dummy address of RFC 7600. No host has it, so the kernel sends nothing from it."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class _Observation:
    configured: str
    address: str
    mtu: int


class DataPath:
    """Tracks the address and MTU of the data path. Call `refresh` first, and then periodically."""

    def __init__(self, configured: str, state: Path) -> None:
        """`configured` is an IPv4 address or an interface name. `state` is the file for the last one seen."""
        self._configured = configured
        self._state = state
        self._configured_address: IPv4Address | None = None
        with suppress(ValueError):
            self._configured_address = IPv4Address(configured)
        self._observation: _Observation | None = None
        self.error = ""
        """Why no packets pass at the moment."""

    @property
    def address(self) -> IPv4Address | None:
        """Where other nodes send their packets; None until the interface has had an address."""
        return (
            self._configured_address if self._observation is None else IPv4Address(self._observation.address)
        )

    @property
    def source(self) -> IPv4Address | None:
        """The source address of VXLAN packets; None for an address that was never here, such as a router's.

        While the host lacks it, the kernel drops the packets. Without it they would take the default route.
        So would those from an interface that has its address but is down, as a tunnel is while it starts.
        """
        if self._observation is None and self._configured_address is not None:
            return None
        return NO_ADDRESS if self.error or self.address is None else self.address

    @property
    def mtu(self) -> int:
        """The interface's MTU when it was last seen; 0 if it never was."""
        return 0 if self._observation is None else self._observation.mtu

    def described(self) -> pb.DataPath:
        """Returns the data path's address and interface, for the node's description."""
        return pb.DataPath(
            addr=str(self.address or ""), interface="" if self._configured_address else self._configured
        )

    def refresh(self) -> bool:
        """Looks at the host's interfaces; returns whether anything has changed. Blocking; raises OSError."""
        before = self._observation, self.error
        self._observation = self._observation or self._load()
        link, address = self._find()
        if link is not None and address is not None:
            self._remember(_Observation(self._configured, str(address), link.mtu))
        problem = self._problem(link, address)
        self.error = problem and f"{problem}: containers on this node do not reach those on others"
        if self.error != before[1]:
            if problem:
                log.warning("the data path is not available", reason=problem)
            else:
                log.info("the data path is available", address=str(self.address))
        return (self._observation, self.error) != before

    def _find(self) -> tuple[links.Link | None, IPv4Address | None]:
        """Looks up the data path's interface and IPv4 address, preferring the address in use."""
        with RouteSocket() as kernel:
            if self._configured_address is not None:
                return underlay.own_link(kernel, self._configured_address), self._configured_address
            link = links.find_link(kernel, name=self._configured)
            if link is None:
                return None, None
            addresses = [interface.ip for interface in fdb.list_addresses(kernel, link.index)]
        ipv4_addresses = [ip for ip in addresses if isinstance(ip, IPv4Address)]
        return link, self.address if self.address in ipv4_addresses else next(iter(ipv4_addresses), None)

    def _problem(self, link: links.Link | None, address: IPv4Address | None) -> str:
        """Returns why the data path cannot carry packets, or an empty string."""
        if link is None and self._configured_address is not None:
            return (
                ""
                if self._observation is None
                else f"no interface has the data path address {self._configured_address}"
            )
        if link is None:
            return f"the data path interface {self._configured} does not exist"
        if address is None:
            return f"the data path interface {link.name} has no IPv4 address"
        return "" if link.up else f"the data path interface {link.name} is down"

    def _load(self) -> _Observation | None:
        """Reads the saved address and MTU; None if they are unreadable, or for another setting."""
        try:
            saved = json.loads(self._state.read_text())
            observation = _Observation(
                saved["configured"], str(IPv4Address(saved["address"])), int(saved["mtu"])
            )
        except OSError, ValueError, KeyError, TypeError:
            return None
        return observation if observation.configured == self._configured else None

    def _remember(self, observation: _Observation) -> None:
        """Records the address and MTU, and saves them if they have changed."""
        if observation == self._observation:
            return
        self._observation = observation
        try:
            replace_file(self._state, [json.dumps(asdict(observation)).encode()])
        except OSError as error:
            log.error("cannot save the data path", path=str(self._state), error=str(error))
