"""The overlays of this node.

Each cluster network has a network namespace, held by a bind mount so that it outlives the daemon, with a
bridge and a VXLAN device whose packets leave through the daemon's own namespace. The endpoint table alone
says where other nodes' containers are: nothing is learned, nothing is flooded to other nodes, and ARP is
answered here.
"""

import asyncio
import errno
import hashlib
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import structlog

from swarmlet.api.errors import NotFound
from swarmlet.api.networks import ENCRYPTED_DATA_PATH_PORT, VXLAN_PORT
from swarmlet.network.netlink import links, namespaces, underlay
from swarmlet.network.netlink.links import VxlanSettings
from swarmlet.network.netlink.rtnetlink import Call, NetlinkRequest, RouteSocket
from swarmlet.network.overlay.compare import BRIDGE, DEVICE_MTU, VXLAN
from swarmlet.network.overlay.encryption import Encryption, Peering
from swarmlet.network.overlay.frame_filter import FrameFilter, Senders, source_addresses
from swarmlet.network.overlay.network import LinkNamespace, OverlayNetwork, failing_as
from swarmlet.network.overlay_spec import (
    Difference,
    EncryptionKeys,
    KeyUse,
    OverlayFailed,
    OverlaySpec,
    OverlayUnsupported,
    Repairs,
)
from swarmlet.network.threads import limited
from swarmlet.network.watch import NamespaceWatch

# By default, all containers of the machine share 1,024 neighbour entries; beyond that, connections fail.
# Docker's swarm mode sets the same limits.
NEIGHBOURS_MAX = {"gc_thresh1": 8192, "gc_thresh2": 49152, "gc_thresh3": 65536}
_NEIGHBOUR_SETTINGS = "/proc/sys/net/{}/neigh/default"

log = structlog.get_logger(__name__)


class Overlays:
    """Every overlay of one daemon. All methods may be called concurrently from one event loop; those about
    the same network wait for each other. Nothing blocks the loop."""

    def __init__(
        self,
        owner: str,
        *,
        host: Path = Path("/proc/self/ns/net"),
        directory: Path = Path("/run/netns"),
    ) -> None:
        """Stores the settings, without changing the kernel.

        `owner`: the node id, which tells this daemon from others on the machine, also after a restart.
        `host`: the underlay's namespace, which is also the engine's. `directory`: where the overlays'
        namespaces are kept.
        """
        self._owner = owner
        digest = hashlib.sha256(owner.encode()).hexdigest()[:8]
        self._prefix = f"swl-{digest}-"
        self._filter = FrameFilter(f"swarmlet_overlays_{digest}")
        self._senders: Senders | None = None
        self._devices: frozenset[VxlanSettings] | None = None
        """The VXLAN devices that are ours; None before the first sync. Another program may hold an id."""
        self.host_addresses: Sequence[str] = ()
        """The addresses that this host's frames may come from, as of the last `sync_filter`."""
        self.remembered_vteps: Collection[IPv4Address] = ()
        """The nodes to which a predecessor's overlays send. They count until the first sync."""
        self._host_path = host
        self._host: LinkNamespace | None = None
        self._directory = directory
        self._encryption = Encryption()
        self._networks: dict[str, OverlayNetwork] = {}
        self._underlay: IPv4Address | None = None
        self._source: IPv4Address | None = None
        self._mtu_max = 0
        self._path_mtus: dict[IPv4Address, int | None] = {}
        self._sync_lock = asyncio.Lock()
        self._newest: dict[str, OverlaySpec] = {}
        """By network id. `update_peers` may overtake a sync, which must not restore older peers or keys."""
        self._keys: EncryptionKeys | None = None

    def watches(self) -> list[NamespaceWatch]:
        return [network.watch for network in self._networks.values()]

    def forget_mtus(self) -> None:
        """Clears the cache of the underlay's MTUs."""
        self._path_mtus = {}

    def use_data_path(self, source: IPv4Address | None, mtu: int) -> None:
        """Sets the source address of all packets, and their MTU unless it is 0, from the next sync on."""
        self._source, self._mtu_max = source, mtu

    async def admit(self, senders: Senders | None) -> None:
        """Sets who may send frames. After None, `sync(())` removes the filter. Raises OverlayFailed."""
        if senders != self._senders:
            self._senders = senders
            await self.sync_filter()

    async def sync_filter(self) -> int:
        """Reads the host's addresses, and updates the frame filter. Returns the number of repairs.

        Until the first sync, a predecessor's filter stays as it is. Raises OverlayFailed.
        """
        host = await self._host_namespace()

        def write() -> int:
            interfaces, senders = underlay.own_addresses(host.kernel), self._senders
            peers = {peer.vtep for spec in self._newest.values() for peer in spec.peers}
            vteps = self.remembered_vteps if self._devices is None else peers
            self.host_addresses = source_addresses(interfaces, underlay.route_sources(vteps))
            if senders is None or self._devices is None:
                return 0
            return self._filter.write(senders, self._devices, interfaces, self._underlay)

        with failing_as("", "reading the host's addresses"):
            return await host.run(write)

    async def filter_status(self) -> tuple[int, str]:
        """Returns the number of frames from other hosts, and why there is no filter, if so."""
        host = await self._host_namespace()
        return await host.run(self._filter.foreign_frames), self._filter.error

    async def sync(
        self,
        specs: Sequence[OverlaySpec],
        *,
        underlay: IPv4Address | None = None,
        keys: EncryptionKeys | None = None,
        verify: bool = True,
        only: Collection[NamespaceWatch] | None = None,
    ) -> Repairs:
        """Makes these the overlays of this node, and no others.

        With `verify` it compares everything with what the kernel has, and repairs it; with `only` too, the
        encryption and the networks of these watches. Otherwise it touches only what has changed.
        `underlay`: this node's own address for VXLAN packets. Its interface bounds the MTU while
        there are no peers; encrypted networks need it. `keys`: of encrypted networks; until they are known,
        only what a predecessor set up works.

        A network that fails does not hold up the others. When all have been tried, raises OverlayFailed,
        which names the first; the next call completes what is missing. Raises OverlayUnsupported when the
        kernel or the permissions do not suffice.
        """
        self._newest, self._keys = {spec.network_id: spec for spec in specs}, keys
        async with self._sync_lock:
            host = await self._host_namespace()
            self._underlay = underlay
            failures: list[OverlayFailed] = []
            repairs = Repairs(changed=await self._remove_unwanted(specs, failures))
            if verify:
                self.forget_mtus()
            encrypted = await self._encrypt(host, specs, failures, verify=verify)
            repairs += encrypted or Repairs()
            ours = {device.vni for device in self._devices or ()}
            for spec in specs:
                if spec.encrypted and encrypted is None:
                    continue
                with _collecting(failures):
                    network = await self._get_or_create_network(host, spec)
                    is_checked = verify and (only is None or network.watch in only)
                    repairs += await self._sync_network(network, spec, verify=is_checked)
                    ours.add(spec.vni)
            with _collecting(failures):
                await self._protect(host, ours)
            if repairs.drift:
                log.warning("repaired overlays that another program had changed", **repairs.drift)
            if failures:
                raise _combined_error(failures)
            return repairs

    async def update_peers(
        self, specs: Sequence[OverlaySpec], network_ids: Collection[str], keys: EncryptionKeys | None
    ) -> bool:
        """Writes the peers of these networks among `specs`. Returns False if one of them needs a `sync`.

        Waits for no `sync`, and in each changed network only for the one call that is under way.
        """
        self._newest, self._keys = {spec.network_id: spec for spec in specs}, keys
        selected_specs = [spec for spec in specs if spec.network_id in network_ids]
        if any(spec.encrypted for spec in selected_specs):
            if self._host is None or self._underlay is None or not self._encryption.is_required:
                return False
            try:
                await self._sync_keys(self._host, self._underlay, verify=False)
            except OverlayFailed:
                return False
        outdated = []
        for spec in selected_specs:
            network = self._networks.get(spec.network_id)
            if network is None or network.vxlan != self._vxlan(spec):
                return False
            network.spec = spec
            if not network.is_synced_to(spec):
                outdated.append(network)
        return all(await asyncio.gather(*map(limited(_update_peers_of), outdated)))

    async def attach(self, network_id: str, mac: str) -> str:
        """Makes a veth pair with one end on the network's bridge. Returns the name of the other end, which is
        in the host's namespace, with `mac` and the network's MTU, ready to be moved into the container. A
        repeated call returns the same name; it replaces a pair whose other end has left the host's namespace.

        Raises NotFound when no sync has made the network, OverlayFailed.
        """
        async with self._held(network_id) as network:
            if network is None:
                raise NotFound(f"network {network_id} is not on this node (yet); try again in a moment")
            mtu = await self.mtu(network.spec)
            return await network.run(partial(network.attach, mac, mtu))

    async def detach(self, network_id: str, mac: str) -> None:
        """Removes a container's veth pair, if any, wherever its other end is. Raises OverlayFailed."""
        async with self._held(network_id) as network:
            if network is not None:
                await network.run(partial(network.detach, mac))

    async def compare(self, specs: Sequence[OverlaySpec]) -> dict[str, list[Difference]]:
        """Returns, by network id, what a sync would repair. Repairs nothing."""
        differences: dict[str, list[Difference]] = {}
        for spec in specs:
            async with self._held(spec.network_id) as network:
                if network is None or network.vxlan.vni != spec.vni:
                    missing = Difference("namespace", "the network has not been made on this node")
                    differences[spec.network_id] = [missing]
                else:
                    differences[spec.network_id] = await network.run(partial(network.differences, spec))
                    if spec.encrypted:
                        host = await self._host_namespace()
                        differences[spec.network_id] += await host.run(self._encryption.differences)
        return differences

    async def mtu(self, spec: OverlaySpec) -> int:
        """The MTU of the containers' interfaces. Raises OverlayFailed."""
        if spec.mtu:
            return spec.mtu
        vteps = {peer.vtep for peer in spec.peers}
        node_address, host, paths = self._underlay, await self._host_namespace(), self._path_mtus

        def read_missing_mtus() -> None:
            paths.update(underlay.path_mtus(host.kernel, vteps - paths.keys()))
            if node_address is not None and node_address not in paths:
                paths[node_address] = underlay.own_mtu(host.kernel, node_address)

        addresses = vteps if node_address is None else {*vteps, node_address}
        if not addresses <= paths.keys():
            with failing_as(spec.network_id, "finding out the MTU of the underlay"):
                await host.run(read_missing_mtus)
        limits = (paths[address] for address in addresses)
        return underlay.inner_mtu([*limits, self._mtu_max], encrypted=spec.encrypted)

    def key_use(self) -> KeyUse:
        """What the leader needs to know of this node's keys for encrypted networks."""
        return self._encryption.use

    def namespace_name(self, vni: int) -> str:
        """Returns the namespace's name as `ip netns` shows it, whether the network exists or not."""
        return f"{self._prefix}{vni}"

    async def close(self) -> None:
        """Ends the threads after the calls under way. The overlays stay, unless `sync(())` comes before."""
        async with self._sync_lock:
            networks = list(self._networks.values())
            self._networks.clear()
            for network in networks:
                async with network.lock:
                    await asyncio.to_thread(network.close)
            if self._host is not None:
                await asyncio.to_thread(self._host.close)
                self._host = None

    @asynccontextmanager
    async def _held(self, network_id: str) -> AsyncIterator[OverlayNetwork | None]:
        """Yields the network with its lock held, so that it is not removed; None if there is none."""
        network = self._networks.get(network_id)
        if network is None:
            yield None
            return
        async with network.lock:
            yield network if self._networks.get(network_id) is network else None

    async def _host_namespace(self) -> LinkNamespace:
        """Returns the host's namespace. The first call opens it, and raises the neighbour table limits."""
        if self._host is None:
            with failing_as("", "entering the host's namespace"):
                self._host = await asyncio.to_thread(LinkNamespace, self._host_path)
                await self._host.run(_make_room_for_neighbours)
        return self._host

    async def _protect(self, host: LinkNamespace, vnis: Collection[int]) -> None:
        """Makes the frame filter cover the networks with these VXLAN ids."""
        devices = frozenset(network.vxlan for network in self._networks.values() if network.vxlan.vni in vnis)
        before, self._devices = self._devices, devices
        if self._senders is None and not devices:
            await host.run(self._filter.remove)
        elif devices != before:
            await self.sync_filter()

    async def _encrypt(
        self,
        host: LinkNamespace,
        specs: Sequence[OverlaySpec],
        failures: list[OverlayFailed],
        *,
        verify: bool,
    ) -> Repairs | None:
        """Sets up encryption before there are encrypted networks, and removes it after the last is gone.

        Returns None if that fails: then there must not be any encrypted network.
        """
        encryption, node_address = self._encryption, self._underlay
        encrypted = [spec for spec in specs if spec.encrypted]
        try:
            if not encrypted:
                is_over = not any(map(_is_encrypted, self._networks.values()))
                return Repairs(changed=await host.run(encryption.remove) if is_over and not failures else 0)
            if node_address is None:
                raise OverlayFailed("encrypted networks need the node's own address on the underlay")
            repairs = Repairs()
            if verify or not encryption.is_required:
                repairs = await host.run(encryption.require)
        except OverlayFailed as error:
            failures.append(error)
            await self._silence(failures)
            return None
        with _collecting(failures):
            repairs += await self._sync_keys(host, node_address, verify=verify)
        return repairs

    async def _sync_keys(self, host: LinkNamespace, node_address: IPv4Address, *, verify: bool) -> Repairs:
        """Syncs the IPsec states for all nodes that have peers on encrypted networks."""
        others = frozenset(
            peer.vtep for spec in self._newest.values() if spec.encrypted for peer in spec.peers
        )
        return await host.run(
            partial(self._encryption.sync, Peering(node_address, others, self._keys), verify=verify)
        )

    async def _sync_network(self, network: OverlayNetwork, spec: OverlaySpec, *, verify: bool) -> Repairs:
        network.spec = self._newest.get(spec.network_id, spec)
        if not verify and network.is_synced_to(network.spec):
            return Repairs()
        async with network.lock:
            # The spec is read in the thread, since `update_peers` may replace it until then.
            return await network.run(lambda: network.sync(network.spec, verify=verify))

    async def _silence(self, failures: list[OverlayFailed]) -> None:
        """Sets the VXLAN devices of encrypted networks down, so that nothing is sent in clear text."""
        for network in self._networks.values():
            if _is_encrypted(network):
                with _collecting(failures):
                    async with network.lock:
                        await network.run(network.silence)

    async def _get_or_create_network(self, host: LinkNamespace, spec: OverlaySpec) -> OverlayNetwork:
        network = self._networks.get(spec.network_id)
        if network is None:
            name = self.namespace_name(spec.vni)
            holders = [other_id for other_id, other in self._networks.items() if other.vxlan.vni == spec.vni]
            if holders:
                raise OverlayFailed(
                    f"network {spec.network_id}: network {holders[0]} has VNI {spec.vni}; remove one of them"
                )
            path, vxlan = self._directory / name, self._vxlan(spec)
            network = await asyncio.to_thread(OverlayNetwork, self._owner, spec.network_id, vxlan, path, host)
            self._networks[spec.network_id] = network
        return network

    def _vxlan(self, spec: OverlaySpec) -> VxlanSettings:
        if not spec.encrypted:
            source = b"" if self._source is None else self._source.packed
            return VxlanSettings(spec.vni, spec.port, proxy=True, local=source)
        # The keys are for packets between the nodes' own addresses, not for the host's other addresses.
        local = b"" if self._underlay is None else self._underlay.packed
        return VxlanSettings(spec.vni, ENCRYPTED_DATA_PATH_PORT, proxy=True, local=local)

    async def _remove_unwanted(self, specs: Iterable[OverlaySpec], failures: list[OverlayFailed]) -> int:
        """Removes the networks that are no longer desired, and returns how many."""
        desired = {spec.network_id: spec for spec in specs}
        gone = 0
        for network_id, network in list(self._networks.items()):
            spec = desired.get(network_id)
            vxlan = None if spec is None else self._vxlan(spec)
            if vxlan is not None and vxlan.local and network.vxlan._replace(local=vxlan.local) == vxlan:
                if network.vxlan != vxlan:
                    async with network.lock:
                        network.use_vxlan(vxlan)
            elif network.vxlan != vxlan:
                with _collecting(failures):
                    async with network.lock:
                        await network.run(network.teardown)
                        del self._networks[network_id]
                        await asyncio.to_thread(network.close)
                    gone += 1
        held = {
            self.namespace_name(retained_network.vxlan.vni) for retained_network in self._networks.values()
        }
        held |= {self.namespace_name(spec.vni) for spec in desired.values()}
        for path in await asyncio.to_thread(self._left_over, held):
            with _collecting(failures):
                await self._remove_left_over(path)
                gone += 1
        return gone

    async def _remove_left_over(self, path: Path) -> None:
        """Removes a namespace that this daemon made before its last start."""
        assert self._host is not None
        if not await asyncio.to_thread(namespaces.is_sandbox, path):
            with failing_as(path.name, "removing what is left of it"):
                await asyncio.to_thread(namespaces.release, path)
            return
        vxlan = VxlanSettings(0, VXLAN_PORT, proxy=True)
        network = await asyncio.to_thread(OverlayNetwork, self._owner, path.name, vxlan, path, self._host)
        try:
            await network.run(network.teardown)
        finally:
            await asyncio.to_thread(network.close)

    def _left_over(self, held: set[str]) -> list[Path]:
        """Returns this daemon's namespaces that are no longer needed. Others may have similar names."""
        paths = self._directory.glob(f"{self._prefix}*")
        ours = (path for path in paths if path.name.removeprefix(self._prefix).isdecimal())
        return sorted(path for path in ours if path.name not in held)


async def _update_peers_of(network: OverlayNetwork) -> bool:
    """Writes one network's changed peers. Returns False if the network needs a full sync."""
    try:
        return await network.run(partial(network.update_peers, network.spec))
    except OverlayFailed, NotFound:
        return False


def _is_encrypted(network: OverlayNetwork) -> bool:
    return network.vxlan.port == ENCRYPTED_DATA_PATH_PORT


@contextmanager
def _collecting(failures: list[OverlayFailed]) -> Iterator[None]:
    """Collects a failure instead of raising it, so that it does not hold up the rest."""
    try:
        yield
    except OverlayFailed as error:
        failures.append(error)


def _make_room_for_neighbours() -> None:
    """Increases the kernel's neighbour table limits if they are lower.

    They exist only in the initial network namespace.
    """
    for family in ("ipv4", "ipv6"):
        for name, least in reversed(NEIGHBOURS_MAX.items()):
            path = Path(_NEIGHBOUR_SETTINGS.format(family)) / name
            try:
                if int(path.read_text()) < least:
                    path.write_text(str(least))
                    log.info("raised a limit of the kernel", setting=str(path), value=least)
            except FileNotFoundError:
                return
            except OSError as error:
                log.warning("cannot raise a limit of the kernel", setting=str(path), error=str(error))


async def can_overlay() -> str:
    """Why overlays cannot be made here, "" if they can. Tries each device in a temporary namespace."""
    try:
        await asyncio.to_thread(namespaces.scratch, _try_devices)
    except PermissionError:
        return "overlay networks need root (CAP_NET_ADMIN, CAP_SYS_ADMIN)"
    except OSError as error:
        return f"no overlay networks: {error.strerror or error}"
    except OverlayUnsupported as error:
        return str(error)
    return ""


def _try_devices() -> None:
    """Creates each kind of device. Raises OverlayUnsupported for the first that the kernel does not have."""
    with Path("/proc/thread-self/ns/net").open() as namespace_file, RouteSocket() as kernel:
        vxlan = VxlanSettings(1, VXLAN_PORT, proxy=True)
        tries: dict[str, Call | NetlinkRequest] = {
            "bridge": links.make_bridge(BRIDGE),
            "vxlan": links.make_vxlan(VXLAN, vxlan, DEVICE_MTU, namespace_file.fileno()),
            "veth": links.make_veth(
                "veth0", DEVICE_MTU, "veth1", b"\x02\0\0\0\0\1", 1450, namespace_file.fileno(), 0
            ),
        }
        for module, change in tries.items():
            for refusal in kernel.apply([change]):
                if refusal.number == errno.EPERM:
                    raise PermissionError(refusal.number, refusal.text)
                raise OverlayUnsupported(
                    f"no overlay networks: {refusal}; is the kernel's module {module} there and loaded?"
                )


def _combined_error(failures: Sequence[OverlayFailed]) -> OverlayFailed:
    first = failures[0]
    if len(failures) == 1:
        return first
    return type(first)(f"{first} (and {len(failures) - 1} more networks failed)")
