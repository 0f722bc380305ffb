"""Finds the settings with which no Docker Engine starts a container.

They are refused where they are new. They only get a warning where an earlier release has served the same
request: without replicas, in a service that has them already, and on nodes that leave settings out because
they run processes or have no overlays.
"""

from collections.abc import Iterator

from swarmlet.api import networks, pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.ulimits import ULIMITS
from swarmlet.rules.tasks.stop_settings import is_signal
from swarmlet.store.tables import Tables
from swarmlet.transport.addresses import is_ip_address

_NAMESPACED_SYSCTLS = (
    "net.",
    "fs.mqueue.",
    "kernel.msg",
    "kernel.sem",
    "kernel.shm",
    "kernel.domainname",
    "user.",
)
_OOM_SCORE_MAX = 1000


def check_runnable(view: Tables, spec: pb.ServiceSpec) -> None:
    """Raises InvalidArgument for a new setting that no engine can run, unless it only gets a warning."""
    current = view.services.by_name(spec.name) or pb.Service()
    current_obstacles = {*_obstacles(view, current.spec), *_obstacles(view, current.previous_spec)}
    reason = next((reason for reason in _obstacles(view, spec) if reason not in current_obstacles), "")
    has_tasks = spec.mode.replicated.replicas or not spec.mode.HasField("replicated")
    if not (reason and has_tasks):
        return
    engines = (node.description.engine for node in view.nodes)
    if not any(engine.runtime == "process" or engine.without_overlays for engine in engines):
        raise InvalidArgument(reason)


def unrunnable_warnings(view: Tables, spec: pb.ServiceSpec) -> list[str]:
    reasons = list(_obstacles(view, spec))
    if not reasons or all(node.description.engine.runtime == "process" for node in view.nodes):
        return []
    return [f"no Docker Engine can run the tasks of {spec.name}: {reason}" for reason in reasons]


def _obstacles(view: Tables, spec: pb.ServiceSpec) -> Iterator[str]:
    """Yields each reason why no Docker Engine would start the service's containers."""
    yield from _network_conflicts(view, spec)
    container = spec.task_template.container_spec
    if container.stop_signal and not is_signal(container.stop_signal):
        yield f"invalid stop signal {container.stop_signal!r}: use a name such as SIGTERM, or a number"
    if container.dir and not container.dir.startswith("/"):
        yield f"invalid working directory {container.dir!r}: Must be an absolute path"
    if any(not mount.target.strip("/") for mount in container.mounts):
        yield "invalid mount target: Must not be /"
    if abs(container.oom_score_adj) > _OOM_SCORE_MAX:
        yield f"invalid oom-score-adj {container.oom_score_adj}: Must be between -1000 and 1000"
    for ulimit in container.ulimits:
        if ulimit.name.lower() not in ULIMITS:
            yield f"invalid ulimit type: {ulimit.name}"
        elif ulimit.hard != -1 and (ulimit.soft > ulimit.hard or ulimit.soft == -1):
            yield f"invalid ulimit {ulimit.name}: the soft limit must not be above the hard limit"
    for name in sorted(container.sysctls):
        if not name.replace("/", ".").startswith(_NAMESPACED_SYSCTLS):
            yield f"sysctl {name} is for the whole host, not for one container: set it on the nodes"
    for line in container.hosts:
        address, *names = line.split() or [""]
        if not names or not (address == "host-gateway" or is_ip_address(address.strip("[]"))):
            yield f"invalid host entry {line!r}: write IP HOST [ALIAS...]"
    files = [
        *(reference.file for reference in container.secrets),
        *(reference.file for reference in container.configs),
    ]
    for file in files:
        if ".." in file.name.split("/"):
            yield f"invalid target {file.name} of a secret or config: it must not contain '..'"


def _network_conflicts(view: Tables, spec: pb.ServiceSpec) -> Iterator[str]:
    """Yields the spec's conflicts with the network `host` or `none`, which must be a task's only network."""
    targets = [network.target for network in spec.task_template.networks]
    stored_networks = [view.networks.get(target) or view.networks.by_name(target) for target in targets]
    drivers = {
        network.spec.name: networks.driver_of(network.spec)
        for network in stored_networks
        if network is not None
    }
    for name in (name for name, driver in drivers.items() if driver in ("host", "null")):
        if others := ", ".join(other for other in drivers if other != name):
            yield f"a task on the network {name} cannot be on another network too: remove {name}, or {others}"
        is_host = drivers[name] == "host"
        if any(port.publish_mode == pb.PUBLISH_MODE_INGRESS for port in spec.endpoint_spec.ports):
            hint = ", since the program's own ports are open on its node" if is_host else ""
            yield f"published ports cannot reach a task on the network {name}: remove them{hint}"
        if is_host and any(key.startswith("net.") for key in spec.task_template.container_spec.sysctls):
            yield f"a task on the network {name} cannot have net.* sysctls of its own: set them on the nodes"
