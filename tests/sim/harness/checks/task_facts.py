"""What a task asks for, read from its message alone.

The checks use these instead of the product's rules, so that a wrong rule cannot pass its own test.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from swarmlet.api import pb

type Slot = tuple[str, int, str]


def slot_of(task: pb.Task) -> Slot:
    return task.service_id, task.slot, "" if task.slot else task.node_id


def name_of(task: pb.Task) -> str:
    return f"{task.name or task.service_name} ({task.id[:5]})"


def has_node(task: pb.Task) -> bool:
    """Whether the task was given to its node, and has not ended."""
    return pb.TASK_STATE_ASSIGNED <= task.status.state <= pb.TASK_STATE_RUNNING


def is_let_run(task: pb.Task) -> bool:
    return task.desired_state in (pb.TASK_STATE_RUNNING, pb.TASK_STATE_COMPLETE)


def is_wanted(task: pb.Task) -> bool:
    return task.desired_state < pb.TASK_STATE_SHUTDOWN and task.status.state <= pb.TASK_STATE_RUNNING


def is_serving(task: pb.Task) -> bool:
    return is_let_run(task) and task.status.state == pb.TASK_STATE_RUNNING


def has_slot_in_hostname(spec: pb.TaskSpec) -> bool:
    return "{{.Task.Slot}}" in spec.container_spec.hostname


def is_numbered(spec: pb.TaskSpec) -> bool:
    """Whether the hostname or a volume names the slot."""
    sources = (mount.source for mount in spec.container_spec.mounts)
    return has_slot_in_hostname(spec) or any("{{.Task.Slot}}" in source for source in sources)


def written_volumes(task: pb.Task) -> set[str]:
    """The named volumes that the task writes to, without the folders of projects."""
    return {
        mount.source.replace("{{.Task.Slot}}", str(task.slot))
        for mount in task.spec.container_spec.mounts
        if mount.type == pb.MOUNT_TYPE_VOLUME
        and mount.source
        and not mount.read_only
        and "io.swarmlet.folder" not in mount.volume_options.labels
    }


def database_paths(task: pb.Task) -> set[str]:
    """The node's paths that a replica has as PostgreSQL's directory, unless several writers are allowed."""
    placement = task.spec.placement
    if task.one_off or (placement.HasField("single_writer") and not placement.single_writer):
        return set()
    paths = (m for m in task.spec.container_spec.mounts if m.type == pb.MOUNT_TYPE_BIND and not m.read_only)
    return {mount.source for mount in paths if mount.target.startswith("/var/lib/postgresql")}


def host_ports(task: pb.Task) -> list[tuple[int, int, str]]:
    ports = (port for port in task.endpoint.spec.ports if port.publish_mode == pb.PUBLISH_MODE_HOST)
    return [(port.protocol, port.published_port, port.host_ip) for port in ports if port.published_port]


def meets(node: pb.Node, constraints: Iterable[str]) -> bool:
    """Whether the node meets all constraints. Raises KeyError for an unsupported kind of constraint."""
    facts = {
        "node.id": node.id,
        "node.hostname": node.description.hostname,
        "node.role": "manager" if node.spec.role == pb.NODE_ROLE_MANAGER else "worker",
    }
    for constraint in constraints:
        key, _, value = constraint.replace(" ", "").replace("!=", "==").partition("==")
        label = key.removeprefix("node.labels.")
        fact = facts[key] if label == key else node.spec.labels.get(label)
        if (fact == value) == ("!=" in constraint):
            return False
    return True


def shortages(node: pb.Node, tasks: Collection[pb.Task]) -> Iterator[str]:
    """Names what the node has too little of to run all these tasks at once."""
    reserved = [task.spec.resources.reservations for task in tasks]
    if sum(resources.nano_cpus for resources in reserved) > node.description.resources.nano_cpus:
        yield "processors"
    if sum(resources.memory_bytes for resources in reserved) > node.description.resources.memory_bytes:
        yield "memory"
    if any(count > 1 for count in Counter(port for task in tasks for port in host_ports(task)).values()):
        yield "host ports"
