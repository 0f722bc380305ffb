"""The layout of a lab: its directory, nodes, addresses and sockets, stored in `lab.json`.

It is written before the first process is started, so that any other command can find and end what
was begun. It does not hold the nodes' state, which is looked up on the machine each time.
"""

import hashlib
import json
import os
import re
import socket
import subprocess
from collections.abc import Collection
from dataclasses import asdict, dataclass, field
from ipaddress import IPv4Network
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.node.sockets.local import docker_socket_beside

LAB_VARIABLE = "SWARMLET_LAB"
NODE_VARIABLE = "SWARMLET_LAB_NODE"
"""Set in the environment of every process of a node, so that the lab finds them."""

CLUSTER_PORT = 2377
NODES_MAX = 50
# The kernel takes 107 bytes in sun_path; the rest is room for what clients put around it.
SOCKET_PATH_MAX = 100

# Without 127.0, which all programs use, 127.64 to 127.127, where the process runtime's tasks are, and
# 127.255, which has the broadcast address.
_SECOND_OCTETS = [*range(1, 64), *range(128, 255)]
_NETWORKS = len(_SECOND_OCTETS) * 256
_NETWORKS_TRIED = 200

SWITCH = "switch"
"""The name of the hosts' switch, the lab's only process that belongs to no node."""

# Not among the networks that engines and clusters give to containers first, or that most homes and offices
# use.
_HOST_NETWORKS = IPv4Network("192.168.128.0/17")
_HOST_NETWORK_PREFIX = 24

VMS = "vms"
"""The directory of what the virtual machines of a lab share."""
MEMORY_MIB = 1024
_EMULATED_CLIENT_TIMEOUT = "5m"
_EMULATION_SLOWDOWN = 10

_LAYOUT_FILE = "lab.json"
_OWN_FILES = (
    _LAYOUT_FILE,
    f"{_LAYOUT_FILE}.new",
    "lock",
    "web.py",
    "web.tar",
    f"{SWITCH}.log",
    "images",
    VMS,
)
_NODE_NAME = re.compile(r"(manager|worker)[1-9][0-9]*")


@dataclass
class NodeLayout:
    name: str
    role: str
    """"manager" or "worker", as laid out; a later promotion does not change it."""
    address: str
    directory: Path
    node_id: str = ""
    """Empty until the node is part of the swarm."""
    ssh_port: int = 0
    dashboard_port: int = 0
    """The ports of 127.0.0.1 that lead to a virtual machine; 0 for other nodes."""

    @property
    def socket(self) -> Path:
        return self.directory / "swarmlet.sock"

    @property
    def docker_socket(self) -> Path:
        """The socket on which its daemon serves Docker's clients."""
        return docker_socket_beside(self.socket)

    @property
    def state_dir(self) -> Path:
        return state_of(self.directory)

    @property
    def log(self) -> Path:
        return self.directory / "daemon.log"

    @property
    def host(self) -> str:
        """The value for `swarmlet --host`."""
        return f"unix://{self.socket}"

    @property
    def cluster_address(self) -> str:
        return f"{self.address}:{CLUSTER_PORT}"

    @property
    def marker(self) -> bytes:
        """The environment entry that identifies the node's processes."""
        return node_marker(self.directory)

    def present_id(self) -> str:
        """Reads the node's id, which changes when it joins again; `node_id` if that fails. Blocking."""
        try:
            return str(json.loads((self.state_dir / "node.json").read_text())["node_id"] or self.node_id)
        except OSError, ValueError, KeyError, TypeError:
            return self.node_id


@dataclass
class Layout:
    directory: Path
    runtime: str
    nodes: list[NodeLayout] = field(default_factory=list)
    hosts: bool = False
    """Whether every node has namespaces and an engine of its own."""
    root: Path | None = None
    """The root file system of hosts, if it is not the machine's."""
    vms: bool = False
    """Whether every node is a virtual machine."""
    emulated: bool = False
    memory_mib: int = MEMORY_MIB
    """The memory of each virtual machine."""
    engine_url: str = ""
    """The engine that the nodes share, if any. Stored, since `lab env --docker` changes DOCKER_HOST."""

    @property
    def is_complete(self) -> bool:
        """Whether all nodes have joined the swarm."""
        return all(node.node_id for node in self.nodes)

    @property
    def slowdown(self) -> int:
        """The factor for timeouts and polling intervals: an emulated processor is that much slower."""
        return _EMULATION_SLOWDOWN if self.emulated else 1

    @property
    def client_flags(self) -> tuple[str, ...]:
        """The global flags of the `swarmlet` commands that the lab runs: a longer timeout under emulation."""
        return ("--timeout", _EMULATED_CLIENT_TIMEOUT) if self.emulated else ()

    @property
    def id(self) -> str:
        return lab_id(self.directory)

    @property
    def managers(self) -> list[NodeLayout]:
        return [node for node in self.nodes if node.role == "manager"]

    def node(self, name: str) -> NodeLayout:
        """Returns the node of that name. Raises NotFound, naming the nodes there are."""
        for node in self.nodes:
            if node.name == name:
                return node
        names = ", ".join(node.name for node in self.nodes)
        raise NotFound(f"no node {name!r} in the lab {self.directory}; its nodes are {names}")

    def save(self) -> None:
        """Writes the layout atomically."""
        nodes = [{**asdict(node), "directory": str(node.directory)} for node in self.nodes]
        root = str(self.root) if self.root else ""
        kind = {"hosts": self.hosts, "root": root, "vms": self.vms, "emulated": self.emulated}
        engine = {"runtime": self.runtime, "engine_url": self.engine_url}
        sizes = {"memory_mib": self.memory_mib}
        text = json.dumps({**engine, **kind, **sizes, "nodes": nodes}, indent=1)
        temporary = self.directory / f"{_LAYOUT_FILE}.new"
        temporary.write_text(text)
        temporary.replace(self.directory / _LAYOUT_FILE)


def lab_id(directory: Path) -> str:
    """Returns the lab's short, stable id: part of the names of all that it owns outside its directory."""
    return hashlib.sha256(str(directory).encode()).hexdigest()[:8]


def lab_marker(directory: Path) -> bytes:
    """Returns the environment entry that identifies all processes of the lab."""
    return f"{LAB_VARIABLE}={directory}".encode()


def node_marker(directory: Path) -> bytes:
    """Returns the environment entry that identifies the processes of the node with this directory."""
    return f"{NODE_VARIABLE}={directory}".encode()


def marked_environment(lab: Path, node: Path) -> dict[str, str]:
    """This process's environment without Swarmlet's settings, and with the markers of both directories."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("SWARMLET_")}
    return {**inherited, LAB_VARIABLE: str(lab), NODE_VARIABLE: str(node)}


def default_directory() -> Path:
    if os.geteuid() == 0:
        return Path("/var/lib/swarmlet-lab")
    state = os.environ.get("XDG_STATE_HOME") or str(Path.home() / ".local" / "state")
    return Path(state) / "swarmlet" / "lab"


def exists(directory: Path) -> bool:
    """Whether the directory has a lab's layout file, and not another program's file of that name."""
    try:
        load(directory)
    except NotFound:
        return False
    except FailedPrecondition:
        # A lab makes its lock before its layout.
        return (directory / "lock").exists()
    return True


def load(directory: Path) -> Layout:
    """Reads the lab's layout. Its directory is spelled as at `up`: markers and names derive from that text.

    Raises NotFound when there is no lab, FailedPrecondition when its file cannot be read.
    """
    path = directory / _LAYOUT_FILE
    try:
        text = path.read_text()
    except FileNotFoundError, NotADirectoryError:
        raise NotFound(f"no lab in {directory}; `swarmlet lab up` makes one") from None
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from error
    try:
        raw = json.loads(text)
        nodes = [NodeLayout(**{**node, "directory": Path(node["directory"])}) for node in raw["nodes"]]
        if len({node.address for node in nodes}) < len(nodes):
            raise ValueError("two nodes have one address")
        if nodes and os.path.realpath(nodes[0].directory.parent) == os.path.realpath(directory):
            directory = nodes[0].directory.parent
        root = Path(raw["root"]) if raw.get("root") else None
        flags = {name: raw.get(name, False) for name in ("hosts", "vms", "emulated")}
        memory_mib = raw.get("memory_mib", MEMORY_MIB)
        url = raw.get("engine_url", "")
        return Layout(
            directory, raw["runtime"], nodes, root=root, memory_mib=memory_mib, engine_url=url, **flags
        )
    except (ValueError, KeyError, TypeError) as error:
        raise FailedPrecondition(
            f"{path} is not a lab's layout ({error}); "
            f"`swarmlet lab down --dir {directory}` clears what is left"
        ) from error


def plan(
    directory: Path,
    *,
    managers: int,
    workers: int,
    runtime: str,
    hosts: bool = False,
    root: Path | None = None,
    network: str = "",
) -> Layout:
    """Lays out a new lab without touching the disk.

    `network` is the first three numbers of the nodes' addresses, by default those of a free network.
    Raises InvalidArgument for numbers or a directory that cannot work.
    """
    if managers < 1:
        raise InvalidArgument("a lab needs at least one manager")
    if workers < 0:
        raise InvalidArgument("the number of workers cannot be negative")
    if managers + workers > NODES_MAX:
        raise InvalidArgument(f"a lab has at most {NODES_MAX} nodes, {managers + workers} were asked for")
    names = [f"manager{i + 1}" for i in range(managers)] + [f"worker{i + 1}" for i in range(workers)]
    longest = max(len(str(directory / name / "swarmlet.sock")) for name in names)
    if longest >= SOCKET_PATH_MAX:
        raise InvalidArgument(
            f"{directory} is too long: sockets in it would need paths of {longest} characters, "
            f"less than {SOCKET_PATH_MAX} work; choose a shorter --dir"
        )
    if not network:
        network = _unrouted_network(directory) if hosts else _free_network(directory, len(names))
    nodes = [
        NodeLayout(name, name.rstrip("0123456789"), f"{network}.{i + 1}", directory / name)
        for i, name in enumerate(names)
    ]
    return Layout(directory, runtime, nodes, hosts, root)


def network_of_hosts(layout: Layout) -> IPv4Network:
    """The network of the lab's hosts."""
    return IPv4Network((layout.nodes[0].address, _HOST_NETWORK_PREFIX), strict=False)


def machine_routes() -> list[IPv4Network]:
    """The networks that this machine has IPv4 routes to, including other labs' hosts.

    Without the default route.
    """
    listing = subprocess.run(
        ["ip", "-json", "-4", "route", "show", "table", "all"], capture_output=True, text=True, check=False
    )
    if listing.returncode != 0:
        raise FailedPrecondition(f"cannot read the routes of this machine: {listing.stderr.strip()}")
    targets = (route["dst"] for route in json.loads(listing.stdout or "[]"))
    return [IPv4Network(target, strict=False) for target in targets if target != "default"]


def can_listen(address: str) -> bool:
    """Whether both cluster ports of a node on `address` are free."""
    for port in (CLUSTER_PORT, CLUSTER_PORT + 1):
        try:
            # With SO_REUSEADDR, like the daemon: an address that a dead lab has just left is free.
            socket.create_server((address, port)).close()
        except OSError:
            return False
    return True


def _free_network(directory: Path, count: int) -> str:
    """Returns a free loopback prefix 127.x.y for `count` nodes; for one directory the same while it is free.

    There are so many that labs created at the same moment hardly ever try the same one.
    """
    start = int(lab_id(directory), 16)
    for number in range(start, start + _NETWORKS_TRIED):
        second, third = divmod(number % _NETWORKS, 256)
        network = f"127.{_SECOND_OCTETS[second]}.{third}"
        if all(can_listen(f"{network}.{i + 1}") for i in range(count)):
            return network
    raise FailedPrecondition(
        f"none of {_NETWORKS_TRIED} loopback networks has port {CLUSTER_PORT} and {CLUSTER_PORT + 1} free; "
        "with --vms, the lab needs no address but 127.0.0.1"
    )


def _unrouted_network(directory: Path) -> str:
    """Returns the first three octets of a /24 for hosts that this machine has no route to.

    One directory gets the same network while that is free.
    """
    candidates = list(_HOST_NETWORKS.subnets(new_prefix=_HOST_NETWORK_PREFIX))
    start, routed = int(lab_id(directory), 16), machine_routes()
    for offset in range(len(candidates)):
        network = candidates[(start + offset) % len(candidates)]
        if not any(network.overlaps(route) for route in routed):
            return str(network.network_address).rpartition(".")[0]
    raise FailedPrecondition(f"this machine has routes to every network in {_HOST_NETWORKS}")


def state_of(node: Path) -> Path:
    """The state directory of the node with this directory."""
    return node / "state"


def owned_entries(directory: Path, running: Collection[Path] = ()) -> list[Path]:
    """The files that a lab made in its directory; no other files there.

    `running` are the directories of nodes with live processes, which need no other proof.
    """
    has_layout = exists(directory)
    nodes = [
        path
        for path in sorted(directory.iterdir())
        # Without a layout, a name alone proves too little. With one, a node may not have a log yet.
        if _NODE_NAME.fullmatch(path.name)
        and (has_layout or path in running or (path / "daemon.log").exists())
    ]
    files = [directory / name for name in _OWN_FILES if (directory / name).exists()]
    # In a directory without a lab, files with these names belong to something else.
    return [*nodes, *files] if nodes or has_layout else []
