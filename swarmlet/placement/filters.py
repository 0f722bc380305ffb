"""Which nodes can run a task, and the message that a task gets if none can.

A filter reads a task's requirements once, and then reports what each node lacks. The messages are
SwarmKit's (manager/scheduler/filter.go), except for the text after the colons.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from swarmlet.api import networks, pb
from swarmlet.api.architectures import go_architecture
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.pushed_images import is_pushed, stores_images
from swarmlet.api.releases import runs_too_old
from swarmlet.placement.generic import wanted_by
from swarmlet.placement.node_set import NodeInfo, host_ports
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.nodes.availability import runs_on_drained_nodes
from swarmlet.rules.nodes.constraints import Constraint, parse_constraints
from swarmlet.rules.nodes.departure import describe_departure
from swarmlet.rules.nodes.disks import describe_fault
from swarmlet.rules.routes.router import why_no_routes
from swarmlet.util.plurals import counted

_WITHOUT_PLUGIN = {("Volume", ""), ("Volume", "local"), ("Log", ""), ("Log", "none")}
_STANDINGS = {
    pb.NODE_AVAILABILITY_DRAIN: "drained",
    pb.NODE_AVAILABILITY_PAUSE: "paused",
}


NOT_YET = "not_yet"
NO_NETWORK = "network"
NO_NODES = "no_nodes"
VOLUME = "volume"
NODE_DOWN = "node_down"

type Check = Callable[[NodeInfo], Collection[str]]
"""Returns what a node lacks for one task, worded for the task's status; empty if it lacks nothing."""


def _ready(task: pb.Task) -> Check:
    """Checks that the node is up and takes new tasks of this kind."""

    def check(account: NodeInfo) -> Collection[str]:
        if account.is_ready:
            return ()
        is_up = account.node.status.state == pb.NODE_STATE_READY
        if is_up and (fault := describe_fault(account.node)):
            return [fault]
        # A paused node keeps its tasks, also one that was only stopped for its volume's sake.
        returns = (
            task.keeps_room_on == account.id and account.node.spec.availability == pb.NODE_AVAILABILITY_PAUSE
        )
        if is_up and (returns or runs_on_drained_nodes(task)) and not describe_departure(account.node):
            return ()
        if not is_up:
            return ["down"]
        return [describe_departure(account.node) or _STANDINGS[account.node.spec.availability]]

    return check


def is_inactive_for(task: pb.Task, account: NodeInfo) -> bool:
    """Whether the node refuses the task because the node is drained or paused, and not for a fault."""
    return any(lacking in _STANDINGS.values() for lacking in _ready(task)(account))


def _plugins(task: pb.Task) -> Check | None:
    """Checks that the node's engine has the drivers of the task's volumes, networks and log."""
    needed = {
        ("Volume", mount.volume_options.driver_config.name)
        for mount in task.spec.container_spec.mounts
        if mount.type == pb.MOUNT_TYPE_VOLUME
    }
    needed |= {
        ("Network", networks.driver_of(attachment.network.spec))
        for attachment in task.networks_attachments
        if networks.is_node_local(attachment.network)
    }
    needed |= {("Log", task.spec.log_driver.name)}
    needed -= _WITHOUT_PLUGIN

    def check(account: NodeInfo) -> Collection[str]:
        plugins = account.node.description.engine.plugins
        # An engine that lists no plugins of a type may have any of that type.
        types = {plugin.type for plugin in plugins}
        names = {(plugin.type, plugin.name.removesuffix(":latest")) for plugin in plugins}
        return [
            f'{kind.lower()} driver "{name}"'
            for kind, name in sorted(needed)
            if kind in types and (kind, name.removesuffix(":latest")) not in names
        ]

    return check if needed else None


def _version(_task: pb.Task) -> Check:
    """Checks that the leader does not refuse the node's sessions, so that the node would get the task."""
    return lambda account: ['run "swarmlet node upgrade"'] if runs_too_old(account.node) else ()


def _folders(task: pb.Task) -> Check | None:
    """Returns a check that a node can store writable project folders; None if the task mounts none."""

    def check(account: NodeInfo) -> Collection[str]:
        is_able = account.node.description.volumes.keeps_folders
        return () if is_able else ["they need a Docker Engine and a daemon that is root"]

    return check if any(map(is_folder, task.spec.container_spec.mounts)) else None


def _network_configuration(task: pb.Task) -> Check | None:
    """Checks that the node has the task's config-only networks."""
    templates = sorted(
        {attachment.network.spec.config_from.network for attachment in task.networks_attachments} - {""}
    )

    def check(account: NodeInfo) -> Collection[str]:
        node_networks = account.node.description.engine.config_networks
        return [f'--config-only network "{name}"' for name in templates if name not in node_networks]

    return check if templates else None


def _overlays(task: pb.Task) -> Check | None:
    """Checks that the node supports overlay networks, if the task is attached to one besides ingress."""
    is_needed = any(
        not networks.is_node_local(attachment.network) and not attachment.network.spec.ingress
        for attachment in task.networks_attachments
    )

    def check(account: NodeInfo) -> Collection[str]:
        reason = account.node.description.engine.without_overlays
        return [reason] if reason else ()

    return check if is_needed else None


def _encryption(task: pb.Task) -> Check | None:
    """Checks that a container's node can encrypt the traffic on networks that ask for it."""

    def check(account: NodeInfo) -> Collection[str]:
        reason = account.node.description.engine.without_encryption
        if not networks.is_attached(account.node):
            reason = reason or networks.UNENCRYPTED_TASKS
        return [reason] if reason else ()

    is_needed = any(networks.is_encrypted(attachment.network) for attachment in task.networks_attachments)
    return check if is_needed else None


def _routes(task: pb.Task) -> Check | None:
    """Checks that routers can reach a task with routes on the node."""

    def check(account: NodeInfo) -> Collection[str]:
        reason = why_no_routes(account.node)
        return [reason] if reason else ()

    return check if task.endpoint.spec.routes else None


def _constraints(task: pb.Task) -> Check | None:
    """Checks that the node satisfies the placement constraints."""
    constraints: dict[str, Constraint | None] = {}
    for expression in task.spec.placement.constraints:
        try:
            (constraints[expression],) = parse_constraints([expression])
        except InvalidArgument:
            # No node satisfies an invalid constraint.
            constraints[expression] = None

    def check(account: NodeInfo) -> Collection[str]:
        return [
            text
            for text, constraint in constraints.items()
            if constraint is None or not constraint.matches(account.node)
        ]

    return check if constraints else None


def _platform(task: pb.Task) -> Check | None:
    """Checks that the image exists for the node's operating system and processor."""

    def normal(platform: pb.Platform) -> tuple[str, str]:
        return platform.os, go_architecture(platform.architecture)

    platforms = [normal(platform) for platform in task.spec.placement.platforms]

    def check(account: NodeInfo) -> Collection[str]:
        has_os, has_architecture = normal(account.node.description.platform)
        if any(os in ("", has_os) and cpu in ("", has_architecture) for os, cpu in platforms):
            return ()
        return [f"the image is for {', '.join('/'.join(filter(None, platform)) for platform in platforms)}"]

    return check if platforms else None


def _pushed_image(task: pb.Task) -> Check | None:
    """Returns a check that a node can store images pushed to the swarm; None if the task uses none."""

    def check(account: NodeInfo) -> Collection[str]:
        return () if stores_images(account.node) else ["no Docker Engine, or an older Swarmlet"]

    return check if is_pushed(task.spec.container_spec.image) else None


def _current_volumes(task: pb.Task) -> Check | None:
    """Returns a check that a node has no outdated copy of a local volume of the task.

    Returns None if the task mounts no local volume.
    """
    names = set(volume_names(task))

    def check(account: NodeInfo) -> Collection[str]:
        return [mark.name for mark in account.node.description.volumes.superseded if mark.name in names]

    return check if names else None


def _resources(task: pb.Task) -> Check | None:
    """Checks that the node has enough unreserved CPU, memory and generic resources for the task."""
    reserved = task.spec.resources.reservations
    nano_cpus = reserved.nano_cpus
    memory_bytes = reserved.memory_bytes
    generic = wanted_by(task)

    def check(account: NodeInfo) -> Collection[str]:
        missing = []
        if nano_cpus > max(account.nano_cpus, 0):
            missing.append(f"{nano_cpus / 10**9:g} CPU")
        if memory_bytes > max(account.memory_bytes, 0):
            missing.append(f"{_size(memory_bytes)} of memory")
        missing.extend(
            f"{amount} {kind}" for kind, amount in generic.items() if not account.generic.has(kind, amount)
        )
        return missing

    return check if nano_cpus or memory_bytes or generic else None


def _host_ports(task: pb.Task) -> Check | None:
    """Checks that no other task on the node publishes the same port of the same address in host mode."""
    ports = list(host_ports(task))

    def check(account: NodeInfo) -> Collection[str]:
        taken = (port for port, address in ports if account.publishes(port, address))
        return [f"{number}/{word_of(pb.PortProtocol, protocol)}" for protocol, number in taken]

    return check if ports else None


def _max_replicas(task: pb.Task) -> Check | None:
    """Checks that the node has fewer tasks of the service than may be on one node."""
    limit = task.spec.placement.max_replicas

    def check(account: NodeInfo) -> Collection[str]:
        return () if account.tasks_by_service[task.service_id] < limit else [f"at most {limit}"]

    return check if limit else None


@dataclass(frozen=True, eq=False)
class Filter:
    reason: str
    """The word that metrics use for tasks that this filter keeps waiting.

    The reason is stored with the task. The last release's metrics fail on a reason that it does not know.
    """
    message: str
    """The template of the status message. `{}` stands for the rejected nodes, as in "2 nodes"."""
    check_for: Callable[[pb.Task], Check | None]
    """Builds the check for a task. Returns None if the filter does not apply to the task."""


FILTERS = (
    Filter("availability", "{} not available for new tasks", _ready),
    Filter("version", "Swarmlet is too old on {}", _version),
    Filter("plugin", "missing plugin on {}", _plugins),
    Filter("plugin", "no writable folders on {}", _folders),
    Filter("network_config", "missing network configuration on {}", _network_configuration),
    Filter("overlays", "no overlay networks on {}", _overlays),
    Filter("encryption", "{} without encryption", _encryption),
    Filter("routes", "routes cannot reach {}", _routes),
    Filter("constraints", "scheduling constraints not satisfied on {}", _constraints),
    Filter("platform", "unsupported platform on {}", _platform),
    Filter("pushed_image", "no pushed images on {}", _pushed_image),
    Filter("superseded", "superseded copy of a volume on {}", _current_volumes),
    # Filters that depend on other tasks come last, so a node that can never run the task is reported as such.
    Filter("resources", "insufficient resources on {}", _resources),
    Filter("host_port", "host-mode port already in use on {}", _host_ports),
    Filter("max_replicas", "max replicas per node limit exceed on {}", _max_replicas),
)
REASONS = (
    NOT_YET,
    NO_NETWORK,
    NO_NODES,
    VOLUME,
    NODE_DOWN,
    *dict.fromkeys(node_filter.reason for node_filter in FILTERS),
)


def reason_of(task: pb.Task) -> str:
    """Why a task has no node yet: one of REASONS."""
    if not task.status.err:
        return NOT_YET
    # Before it gets to the scheduler, a task only waits for addresses and ports.
    return task.status.pending_reason or NO_NETWORK


class Pipeline:
    """The filters that apply to one task, in order, with counts of the nodes that each has rejected."""

    def __init__(self, task: pb.Task, filters: Sequence[Filter] = FILTERS) -> None:
        checks = ((node_filter, node_filter.check_for(task)) for node_filter in filters)
        self._checks = [(node_filter, check) for node_filter, check in checks if check is not None]
        self._refused: Counter[Filter] = Counter()
        self._lacking: defaultdict[Filter, Counter[str]] = defaultdict(Counter)

    def passes(self, account: NodeInfo) -> bool:
        """Whether the node passes all filters. Records the first rejection for `explain`."""
        for node_filter, check in self._checks:
            if lacking := check(account):
                self._refused[node_filter] += 1
                self._lacking[node_filter].update(lacking)
                return False
        return True

    def rejection_reason(self, account: NodeInfo) -> str:
        """Why this node cannot run the task; empty if it can."""
        for node_filter, check in self._checks:
            if lacking := ", ".join(check(account)):
                if node_filter.check_for is _ready:
                    return f"the node is {lacking}"
                return f"{node_filter.message.format('that node')}: {lacking}"
        return ""

    def explain(self) -> tuple[str, str]:
        """Why no node was found, as text and as one of REASONS; begins with what excluded most nodes."""
        refused = [node_filter for node_filter, _ in self._checks if self._refused[node_filter]]
        if not refused:
            return "no suitable node", NO_NODES
        refused.sort(key=lambda node_filter: -self._refused[node_filter])
        return f"no suitable node ({'; '.join(map(self._explain, refused))})", refused[0].reason

    def _explain(self, node_filter: Filter) -> str:
        """Describes what the nodes rejected by a filter lack, with their number unless all lack it."""
        count = self._refused[node_filter]
        # Nodes are checked in an order that changes with their tasks; the message must not.
        lacking = self._lacking[node_filter].most_common()
        lacking.sort(key=lambda entry: (-entry[1], entry[0] if entry[1] < count else ""))
        wants = [
            want if node_count == count else f"{want} ({counted(node_count, 'node')})"
            for want, node_count in lacking
        ]
        return f"{node_filter.message.format(counted(count, 'node'))}: {', '.join(wants)}"


def _size(count_bytes: int) -> str:
    """Formats a size as in reservations: 512MiB, 1.5GiB."""
    units = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B"))
    unit, name = next(candidate for candidate in units if count_bytes >= candidate[0])
    return f"{count_bytes / unit:.4g}{name}"
