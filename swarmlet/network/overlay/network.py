"""One network's namespace on this node: a bridge, a VXLAN device, and the containers' ports.

Remembers what the last sync wrote, so that the next one writes only what has changed since. A full sync
relies on nothing but what it reads from the kernel.
"""

import asyncio
import errno
import hashlib
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Address
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from swarmlet.api.errors import NotFound
from swarmlet.network.netlink import fdb, links
from swarmlet.network.netlink.links import Link, VxlanSettings
from swarmlet.network.netlink.namespaces import Namespace, hold, holds, is_sandbox, make, release
from swarmlet.network.netlink.rtnetlink import Call, NetlinkRequest, Refusal, RouteSocket
from swarmlet.network.overlay import compare
from swarmlet.network.overlay.compare import BRIDGE, DEVICE_MTU, PORT_PREFIX, VXLAN, Entries, Step
from swarmlet.network.overlay_spec import (
    Difference,
    OverlayFailed,
    OverlaySpec,
    OverlayUnsupported,
    Repairs,
)
from swarmlet.network.watch import EVENTS_ONLY, NamespaceWatch

_ROUNDS_MAX = 4
_BRIDGE_SETTINGS = Path("/proc/sys/net/bridge")
_IPV6_SETTINGS = Path("/proc/sys/net/ipv6/conf")


class Synced(NamedTuple):
    """The spec of one sync, and the entries that follow from it."""

    spec: OverlaySpec
    entries: Entries


class LinkNamespace(Namespace):
    """A namespace with a socket for its links, addresses and neighbours."""

    def __init__(self, path: Path) -> None:
        """Opens the namespace, and a netlink socket in it. Raises NotFound, OSError."""
        super().__init__(path)
        self.fd = self.call(lambda: os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC))
        self.kernel = self.call(RouteSocket)

    def close(self) -> None:
        super().close()
        self.kernel.close()
        os.close(self.fd)


class OverlayNetwork(LinkNamespace):
    """One overlay's namespace and devices.

    Its own methods block, must run in the namespace's thread (see `run`), and raise OverlayFailed.
    """

    def __init__(
        self, owner: str, network_id: str, vxlan: VxlanSettings, path: Path, host: LinkNamespace
    ) -> None:
        """Opens the namespace at `path`, and creates it if it is missing. Runs in any thread."""
        self.vxlan = vxlan
        self.spec: OverlaySpec
        """The newest spec that the network was to match."""
        self._owner = owner
        self._id = network_id
        self.lock = asyncio.Lock()
        """For callers: while one holds it, the network is not removed."""
        # Of the settings, turning IPv6 off causes an event, and the others affect no traffic by themselves.
        self.watch = NamespaceWatch(path, EVENTS_ONLY)
        self._host = host
        self._last: Synced | None = None
        self._attached: set[str] = set()
        with failing_as(network_id, "making its namespace"):
            if not is_sandbox(path):
                make(path)
            super().__init__(path)

    def sync(self, spec: OverlaySpec, *, verify: bool) -> Repairs:
        """Syncs this network with its spec; see `Overlays.sync`."""
        last, self._last = self._last, None
        with failing_as(spec.network_id, "reading what the kernel has"):
            # Differences that remain after this were made by other programs.
            requested = None if last is None else self._change(spec, last)
            repairs, desired = requested or (Repairs(), compare.entries_of(spec.peers))
            if requested is None or verify:
                repairs += self._repair(spec, desired, is_first=last is None, drift=requested is not None)
        self._last = Synced(spec, desired)
        return repairs

    def update_peers(self, spec: OverlaySpec) -> bool:
        """Writes the peers that have changed since the last sync. Returns False if that is not enough."""
        last, self._last = self._last, None
        with failing_as(spec.network_id, "writing its peers"):
            changed = None if last is None else self._change(spec, last)
        if changed is not None:
            self._last = Synced(spec, changed[1])
        return changed is not None

    def close(self) -> None:
        self.watch.close()
        super().close()

    def use_vxlan(self, vxlan: VxlanSettings) -> None:
        """Sets new VXLAN settings.

        The next sync replaces the VXLAN device; containers keep their interfaces. Any thread.
        """
        self.vxlan, self._last = vxlan, None

    def is_synced_to(self, spec: OverlaySpec) -> bool:
        """Whether the last sync had the same peers and gateways, and succeeded. Any thread."""
        last = self._last
        return last is not None and (last.spec.peers, last.spec.gateways) == (spec.peers, spec.gateways)

    def differences(self, spec: OverlaySpec) -> list[Difference]:
        """What a full sync would repair."""
        with failing_as(spec.network_id, "reading what the kernel has"):
            links_by_name = links.list_links(self.kernel)
            devices = self._desired_devices(spec)
            desired = compare.entries_of(spec.peers)
            steps = compare.device_steps(devices, links_by_name)
            if BRIDGE in links_by_name and VXLAN in links_by_name:
                steps += self._entry_steps(links_by_name, devices, Synced(spec, desired), set(), drift=False)
            reported = [(step.kind, step.text) for step in steps]
            if not holds(self.path, self.fd):
                reported.append(("namespace", f"{self.path} does not hold the network's namespace"))
            reported += [("setting", f"{path} is not {value}") for path, value in _wrong_settings(spec)]
            reported += [
                ("attachment", f"the interface of {mac} is gone")
                for mac in self._lost(devices, links_by_name)
            ]
        return [Difference(kind, text) for kind, text in dict.fromkeys(reported)]

    def attach(self, mac: str, mtu: int) -> str:
        """Creates the veth pair for this MAC address; see `Overlays.attach`."""
        name = self._port_name(mac)
        with failing_as(self._id, f"attaching {mac}"):
            port = links.find_link(self.kernel, name=name)
            if port is not None and not self._has_other_end(port):
                self._apply([links.delete_link(port)])
                port = None
            if port is None:
                port = self._make_port(name, mac, mtu)
            # Also for an existing pair: the call that made it may not have got this far.
            settings: list[NetlinkRequest | Call] = [
                # So that users recognize it in `ip link`.
                links.set_alias(port, f"{mac} {IPv4Address(_packed(mac)[2:])}"),
                links.set_port(port, flooding=False),
                fdb.forward_to_port(port.index, _packed(mac)),
            ]
            self._apply(settings)
            other = self._other_end(name)
            if other is not None and other.mtu != mtu:
                self._apply_on_host([links.set_mtu(other, mtu)])
        self._attached.add(mac)
        return name

    def detach(self, mac: str) -> None:
        """Removes the veth pair of this MAC address; see `Overlays.detach`."""
        with failing_as(self._id, f"detaching {mac}"):
            port = links.find_link(self.kernel, name=self._port_name(mac))
            if port is not None:
                self._apply([links.delete_link(port)])
        self._attached.discard(mac)

    def silence(self) -> None:
        """Stops packets to and from other nodes until the next full sync."""
        with failing_as(self._id, "stopping its traffic"):
            vxlan = links.find_link(self.kernel, name=VXLAN)
            if vxlan is not None:
                self._apply([links.set_down(vxlan)])
        self._last = None

    def teardown(self) -> None:
        """Removes the devices and releases the namespace. Call `close` afterwards."""
        with failing_as(self._id, "removing it"):
            # Other processes may keep the namespace alive, but the VNI has to become free.
            links_by_name = links.list_links(self.kernel)
            ours = [name for name in links_by_name if name in (BRIDGE, VXLAN) or name.startswith(PORT_PREFIX)]
            self._apply([links.delete_link(links_by_name[name]) for name in ours])
            release(self.path)

    def _change(self, spec: OverlaySpec, last: Synced) -> tuple[Repairs, Entries] | None:
        """Writes only what has changed since the last sync; None if a full sync is needed."""
        vxlan = links.find_link(self.kernel, name=VXLAN)
        if vxlan is None or spec.gateways != last.spec.gateways:
            return None
        diff = compare.diff_peers(last.spec.peers, spec.peers, last.entries)
        changes = compare.changes_of(vxlan.index, diff)
        if self.kernel.apply(changes):
            return None
        return Repairs(changed=len(changes)), diff.applied_to(last.entries)

    def _repair(self, spec: OverlaySpec, desired: Entries, *, is_first: bool, drift: bool) -> Repairs:
        """Compares the whole network with the spec, and repairs it.

        `drift`: whether other programs made the differences between the entries.
        """
        repaired: Counter[str] = Counter()
        if not holds(self.path, self.fd):
            hold(Path(f"/proc/self/fd/{self.fd}"), self.path)
            repaired["namespace"] += 1
        for path, value in _wrong_settings(spec):
            repaired["setting"] += _write_sysctl(path, value)
        links_by_name, devices, done, touched = self._repair_devices(spec)
        steps = self._entry_steps(links_by_name, devices, Synced(spec, desired), touched, drift=drift)
        self._apply([step.change for step in steps])
        done += steps
        repaired.update(step.kind for step in done if step.drift)
        lost = frozenset((spec.network_id, mac) for mac in self._lost(devices, links_by_name))
        if is_first:
            return Repairs(changed=len(done) + repaired["setting"], lost=lost)
        return Repairs(sum(not step.drift for step in done), dict(repaired), lost)

    def _repair_devices(
        self, spec: OverlaySpec
    ) -> tuple[dict[str, Link], compare.Devices, list[Step], set[str]]:
        """Repairs the bridge, VXLAN device and ports, in several rounds if needed.

        Returns the resulting links, the desired ones, the steps taken, and the names of new or moved links.
        """
        done: list[Step] = []
        touched: set[str] = set()
        for attempt in range(_ROUNDS_MAX):
            links_by_name = links.list_links(self.kernel)
            desired = self._desired_devices(spec)
            steps = compare.device_steps(desired, links_by_name)
            if not steps:
                return links_by_name, desired, done, touched
            for on_host, group in groupby(steps, key=lambda step: step.on_host):
                (self._apply_on_host if on_host else self._apply)([step.change for step in group])
            touched |= {step.touched for step in steps if step.touched}
            # Each step may reveal the next: a new device has to be set up.
            done += steps if attempt == 0 else [step._replace(drift=False) for step in steps]
        raise OverlayFailed(
            f"network {self._id}: {steps[0].text}, even after a repair;"
            " does another program manage the links of this namespace?"
        )

    def _entry_steps(
        self,
        links_by_name: dict[str, Link],
        devices: compare.Devices,
        desired: Synced,
        touched: set[str],
        *,
        drift: bool,
    ) -> list[Step]:
        """Reads the kernel's addresses, FDB and neighbours, and returns the steps that correct them."""
        bridge, vxlan = links_by_name[BRIDGE], links_by_name[VXLAN]
        of_vxlan, of_bridge = fdb.list_forwarding(self.kernel)
        neighbours = fdb.list_neighbours(self.kernel, vxlan.index)
        addresses = fdb.list_addresses(self.kernel, bridge.index)
        ports = {
            links_by_name[name].index: _packed(mac)
            for name, mac in devices.ports.items()
            if name in links_by_name
        }
        ours = [link for link in links_by_name.values() if link.name in (BRIDGE, VXLAN, *devices.ports)]
        new = {link.index for link in ours if touched & {link.name, BRIDGE}}
        # What a new device lacks was not removed by another program.
        on_bridge, on_vxlan = drift and BRIDGE not in touched, drift and VXLAN not in touched
        return [
            *compare.address_steps(bridge.index, desired.spec.gateways, addresses, drift=on_bridge),
            *compare.port_entry_steps(ports, ours, of_bridge, new),
            *compare.forwarding_steps(vxlan.index, desired.entries.forwarding, of_vxlan, drift=on_vxlan),
            *compare.neighbour_steps(vxlan.index, desired.entries.neighbours, neighbours, drift=on_vxlan),
        ]

    def _desired_devices(self, spec: OverlaySpec) -> compare.Devices:
        return compare.Devices(
            self.vxlan,
            # The underlay has a number here only once a VXLAN device leads there.
            links.namespace_number(self.kernel, self._host.fd),
            self.fd,
            {self._port_name(mac): mac for mac in spec.attachments | self._attached},
        )

    def _lost(self, devices: compare.Devices, links_by_name: dict[str, Link]) -> list[str]:
        """Returns the MAC addresses of the attachments whose ports are missing."""
        return sorted(mac for name, mac in devices.ports.items() if name not in links_by_name)

    def _make_port(self, name: str, mac: str, mtu: int) -> Link:
        """Creates a container's veth pair, and returns its bridge end. Repairs a missing bridge first."""
        bridge = links.find_link(self.kernel, name=BRIDGE)
        if bridge is None and self._last is not None:
            self.sync(self._last.spec, verify=True)
            bridge = links.find_link(self.kernel, name=BRIDGE)
        if bridge is None:
            raise OverlayFailed(f"network {self._id}: it has no bridge to attach {mac} to")
        self._apply([links.make_veth(name, DEVICE_MTU, name, _packed(mac), mtu, self._host.fd, bridge.index)])
        port = links.find_link(self.kernel, name=name)
        if port is None:
            raise OverlayFailed(f"network {self._id}: the port of {mac} was removed again")
        return port

    def _has_other_end(self, port: Link) -> bool:
        """Whether the container's end is still in the host's namespace."""
        other = self._other_end(port.name)
        return (
            other is not None
            and other.kind == "veth"
            and (other.index, other.other) == (port.other, port.index)
        )

    def _port_name(self, mac: str) -> str:
        """Returns the name of both ends of a veth pair, unique even among several daemons on one host."""
        identity = f"{self._owner} {self._id} {mac}"
        return PORT_PREFIX + hashlib.sha256(identity.encode()).hexdigest()[:12]

    def _other_end(self, name: str) -> Link | None:
        """Returns the container's end of a veth pair, if it is still in the host's namespace."""
        return self._host.call(lambda: links.find_link(self._host.kernel, name=name))

    def _apply(self, changes: Sequence[NetlinkRequest | Call]) -> None:
        self._raise_if_refused(self.kernel.apply(changes))

    def _apply_on_host(self, changes: Sequence[NetlinkRequest | Call]) -> None:
        self._raise_if_refused(self._host.call(lambda: self._host.kernel.apply(changes)))

    def _raise_if_refused(self, refusals: Sequence[Refusal]) -> None:
        if not refusals:
            return
        first = refusals[0]
        where = f"network {self._id}"
        if first.number == errno.EPERM:
            raise OverlayUnsupported(f"{where}: {first.change.what} needs root (CAP_NET_ADMIN)")
        if first.number == errno.EOPNOTSUPP and first.change.what.startswith("making"):
            raise OverlayUnsupported(f"{where}: {first.change.what}: this kernel does not have it")
        if first.number == errno.EEXIST and VXLAN in first.change.what:
            raise OverlayFailed(
                f"{where}: VNI {self.vxlan.vni} on UDP port {self.vxlan.port} is in use on this host;"
                " find the other VXLAN device (`ip -d link`), or create the network again"
            )
        more = f" ({len(refusals) - 1} more)" if len(refusals) > 1 else ""
        raise OverlayFailed(f"{where}: {first}{more}")


@contextmanager
def failing_as(network_id: str, what: str) -> Iterator[None]:
    """Adds the network and the attempted action to the operating system's errors."""
    if network_id:
        what = f"network {network_id}: {what}"
    try:
        yield
    except PermissionError as error:
        raise OverlayUnsupported(f"{what}: it needs root (CAP_NET_ADMIN, CAP_SYS_ADMIN)") from error
    except NotFound as error:
        raise OverlayFailed(f"{what}: {error}") from error
    except OSError as error:
        raise OverlayFailed(f"{what}: {error.strerror or error}") from error


def _packed(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def _wrong_settings(spec: OverlaySpec) -> Iterable[tuple[Path, str]]:
    """Settings of the calling thread's namespace that the kernel has and that are not as intended."""
    # Frames between containers must not go through firewall rules.
    desired = {
        _BRIDGE_SETTINGS / f"bridge-nf-call-{name}": "0" for name in ("iptables", "ip6tables", "arptables")
    }
    without_ipv6 = "0" if any(gateway.version == 6 for gateway in spec.gateways) else "1"
    desired |= {_IPV6_SETTINGS / name / "disable_ipv6": without_ipv6 for name in ("all", "default")}
    return [(path, value) for path, value in desired.items() if _read_sysctl(path) not in (None, value)]


def _read_sysctl(path: Path) -> str | None:
    try:
        return path.read_text().strip()
    except FileNotFoundError:
        return None


def _write_sysctl(path: Path, value: str) -> bool:
    """Writes a sysctl. Returns False if the system's settings are read-only."""
    try:
        path.write_text(value)
    except OSError:
        return False
    return True
