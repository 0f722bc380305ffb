"""Defaults and validation of a service's spec, as far as they do not depend on the cluster.

The rules and their words are SwarmKit's (manager/controlapi/service.go) and, for mounts, the Docker
executor's. Errors that Docker would find only on the node (a mount source, a port above 65535) are
reported here, before anything is stored.
"""

import ipaddress
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.jobs import schedule_of, validate_schedule
from swarmlet.api.modes import is_job
from swarmlet.api.tasktemplates import context_for, expand_container_spec
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.registry.reference import is_image_reference
from swarmlet.rules.data.project_files import is_project_file
from swarmlet.rules.nodes.constraints import parse_constraints
from swarmlet.rules.services.secret_variables import validate_secret_variables
from swarmlet.transport.addresses import is_unspecified

NAME_LENGTH_MAX = 63
"""The length of a DNS label."""
NANO_CPUS_MIN = 1_000_000
MEMORY_BYTES_MIN = 4 * 1024 * 1024
HEALTH_DURATION_NS_MIN = 1_000_000
PORT_MAX = 65_535
AUTOSCALE_PERCENT_MAX = 1_000
AUTOSCALE_INTERVAL_SECONDS_MAX = 15
AUTOSCALE_WINDOW_SECONDS_MAX = 3_600
REPLICAS_MAX = 100_000
"""Every manager keeps every task in memory; a larger number is probably a typing error."""
PRE_START_STEPS_MAX = 32
PREFERENCES_MAX = 32
MOUNTS_MAX = 1_000
GATE_DAYS_MAX = 365
_COUNT_MAX = 2**63 - 1
TEMPLATES_CHECKED_MAX = 4096
"""In characters. The leader has no time to check longer ones: their errors are reported by each task."""

_NAME = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_-]*[a-zA-Z0-9])?")
_MOUNTS_REFUSED: Mapping[int, str] = {
    pb.MOUNT_TYPE_NPIPE: "named pipes are for containers of Windows, and nodes here run Linux",
    pb.MOUNT_TYPE_CLUSTER: "cluster volumes need a storage driver (CSI), of which this version has none; "
    "use a volume with a driver that all nodes have",
}


def fill_defaults(spec: pb.ServiceSpec) -> None:
    """Writes the defaults of absent fields that other code expects to be set."""
    if spec.mode.WhichOneof("mode") is None:
        spec.mode.replicated.SetInParent()
    match spec.mode.WhichOneof("mode"):
        case "replicated" if not spec.mode.replicated.HasField("replicas"):
            spec.mode.replicated.replicas = 1
        case "replicated_job":
            job = spec.mode.replicated_job
            if not job.HasField("max_concurrent"):
                job.max_concurrent = 1
            if not job.HasField("total_completions"):
                job.total_completions = job.max_concurrent
    # The older field of Docker's API for the same.
    if spec.networks and not spec.task_template.networks:
        spec.task_template.networks.extend(spec.networks)
    spec.ClearField("networks")
    for gate in ("canary", "pre_start", "backup"):
        if not getattr(spec, gate).ByteSize():
            spec.ClearField(gate)


def validate_service_spec(spec: pb.ServiceSpec, checks: AdmissionChecks) -> None:
    """Validates the spec, and brings it into its stored form. Raises InvalidArgument."""
    validate_name(spec.name)
    for normalize in checks.service_normalizers:
        normalize(spec)
    _validate_task(spec.task_template)
    _validate_templates(spec)
    _validate_mode(spec.mode)
    if is_job(spec.mode) and spec.HasField("update_config"):
        raise InvalidArgument("Jobs may not have an update config")
    _validate_update(spec.update_config, "update")
    _validate_update(spec.rollback_config, "rollback")
    _validate_gates(spec)
    _validate_budget(spec)
    for check in checks.service_spec:
        check(spec)
    _validate_endpoint(spec.endpoint_spec)


def validate_name(name: str) -> None:
    """Raises InvalidArgument for an invalid name of a service or network."""
    if not name:
        raise InvalidArgument("meta: name must be provided")
    if not _NAME.fullmatch(name):
        raise InvalidArgument("name must be valid as a DNS name component")
    if len(name) > NAME_LENGTH_MAX:
        raise InvalidArgument(f"name must be {NAME_LENGTH_MAX} characters or fewer")


def _validate_mode(mode: pb.ServiceMode) -> None:
    job = mode.replicated_job
    for count, message in (
        (mode.replicated.replicas, "Number of replicas must be non-negative"),
        (job.max_concurrent, "Maximum concurrent jobs must not be negative"),
        (job.total_completions, "Total completed jobs must not be negative"),
    ):
        if count > _COUNT_MAX:
            raise InvalidArgument(message)
    if mode.replicated.replicas > REPLICAS_MAX:
        raise InvalidArgument(f"Number of replicas must be at most {REPLICAS_MAX}")
    if job.total_completions > REPLICAS_MAX:
        raise InvalidArgument(f"Total completed jobs must be at most {REPLICAS_MAX}")
    if mode.replicated.HasField("autoscale"):
        _validate_autoscale(mode.replicated.autoscale)
    schedule = schedule_of(mode)
    if schedule is None:
        return
    validate_schedule(schedule)
    if mode.HasField("global_job") and schedule.concurrency == pb.SCHEDULE_CONCURRENCY_ALLOW:
        raise InvalidArgument(
            "a node runs one task of a global job at a time: "
            "the schedule's concurrency must be forbid or replace"
        )


def _validate_autoscale(autoscale: pb.Autoscale) -> None:
    if not 1 <= autoscale.min <= autoscale.max <= REPLICAS_MAX:
        raise InvalidArgument(
            f"Autoscale: min and max must be between 1 and {REPLICAS_MAX}, and min not above max"
        )
    if not 1 <= autoscale.cpu_percent <= AUTOSCALE_PERCENT_MAX:
        raise InvalidArgument(f"Autoscale: cpu must be between 1 and {AUTOSCALE_PERCENT_MAX} percent")
    if autoscale.interval_ns and not 1 <= autoscale.interval_ns / 1e9 <= AUTOSCALE_INTERVAL_SECONDS_MAX:
        raise InvalidArgument(
            f"Autoscale: interval must be between 1 and {AUTOSCALE_INTERVAL_SECONDS_MAX} seconds"
        )
    if autoscale.window_ns and not 1 <= autoscale.window_ns / 1e9 <= AUTOSCALE_WINDOW_SECONDS_MAX:
        raise InvalidArgument("Autoscale: window must be between a second and an hour")


def _validate_task(task: pb.TaskSpec) -> None:
    if task.runtime not in ("", "container"):
        raise InvalidArgument("RuntimeSpec: unimplemented runtime in service spec")
    _validate_resources(task.resources.limits)
    _validate_resources(task.resources.reservations)
    _validate_swap(task.resources)
    if task.restart_policy.delay_ns < 0:
        raise InvalidArgument("TaskSpec: restart-delay cannot be negative")
    if task.restart_policy.window_ns < 0:
        raise InvalidArgument("TaskSpec: restart-window cannot be negative")
    if task.placement.sticky_wait_ns < 0:
        raise InvalidArgument("TaskSpec: sticky-wait cannot be negative")
    if task.restart_policy.max_delay_ns < 0:
        raise InvalidArgument("TaskSpec: restart-max-delay cannot be negative")
    container = task.container_spec
    for items, most, noun in (
        (task.placement.preferences, PREFERENCES_MAX, "placement preferences"),
        (container.mounts, MOUNTS_MAX, "mounts"),
    ):
        if len(items) > most:
            raise InvalidArgument(f"a service can have at most {most:,} {noun}, and this has {len(items):,}")
    parse_constraints(list(task.placement.constraints))
    _validate_files("secret", [(s.secret_id, s.secret_name, s.file) for s in container.secrets])
    validate_secret_variables(container)
    files = [c for c in container.configs if not c.HasField("runtime")]
    _validate_files("config", [(c.config_id, c.config_name, c.file) for c in files])
    if any(not c.config_id or not c.config_name for c in container.configs):
        raise InvalidArgument("malformed config reference")
    _validate_container(container)


def _validate_templates(spec: pb.ServiceSpec) -> None:
    """Expands the templates with placeholders for a task and its node, which do not exist yet."""
    container = spec.task_template.container_spec
    size = sum(len(text) for text in (container.hostname, *container.env) if "{{" in text)
    if size + sum(mount.ByteSize() for mount in container.mounts) > TEMPLATES_CHECKED_MAX:
        return
    task = pb.Task(
        id="taskid",
        service_id="serviceid",
        service_name=spec.name,
        service_labels=spec.labels,
        slot=1,
        node_id="nodeid",
    )
    platform = pb.Platform(architecture="architecture", os="os")
    expand_container_spec(container, context_for(task, "hostname", platform))


def _validate_resources(resources: pb.Resources) -> None:
    if resources.nano_cpus and resources.nano_cpus < NANO_CPUS_MIN:
        requested, least = resources.nano_cpus / 1e9, NANO_CPUS_MIN / 1e9
        raise InvalidArgument(f"invalid cpu value {requested:g}: Must be at least {least:g}")
    if resources.memory_bytes and resources.memory_bytes < MEMORY_BYTES_MIN:
        raise InvalidArgument(f"invalid memory value {resources.memory_bytes}: Must be at least 4MiB")
    if resources.pids < 0:
        raise InvalidArgument(f"invalid pids value {resources.pids}: Must not be negative")


def _validate_swap(resources: pb.ResourceRequirements) -> None:
    if resources.HasField("swap_bytes") and not resources.limits.memory_bytes:
        raise InvalidArgument("memory swap provided, but no memory-limit was set")
    if resources.swap_bytes < -1:
        raise InvalidArgument(f"invalid memory swap {resources.swap_bytes}: Must be at least 0, or -1")
    if not -1 <= resources.memory_swappiness <= 100:
        raise InvalidArgument(
            f"invalid memory swappiness {resources.memory_swappiness}: Must be between 0 and 100, or -1"
        )


def _validate_container(container: pb.ContainerSpec) -> None:
    if not container.image:
        raise InvalidArgument("ContainerSpec: image reference must be provided")
    if not is_image_reference(container.image):
        raise InvalidArgument(f'ContainerSpec: "{container.image}" is not a valid repository/tag')
    if container.isolation not in ("", "default"):
        raise InvalidArgument(f"invalid isolation ({container.isolation}): linux only supports 'default'")
    if container.privileges.credential_spec != pb.CredentialSpec():
        raise InvalidArgument(
            "ContainerSpec: a credential spec is for containers of Windows, and nodes here run Linux"
        )
    _validate_mounts(container.mounts)
    if container.stop_grace_period_ns < 0:
        raise InvalidArgument("ContainerSpec: stop-grace-period cannot be negative")
    _validate_health(container.healthcheck)


def _validate_mounts(mounts: Iterable[pb.Mount]) -> None:
    targets: set[str] = set()
    for mount in mounts:
        if mount.target in targets:
            raise InvalidArgument(f"ContainerSpec: duplicate mount point: {mount.target}")
        targets.add(mount.target)
        if mount.type in _MOUNTS_REFUSED:
            raise InvalidArgument(f"invalid mount type: {_MOUNTS_REFUSED[mount.type]}")
        if not mount.target.startswith("/"):
            raise InvalidArgument(f"invalid mount target, must be an absolute path: {mount.target}")
        is_absolute = mount.source.startswith("/")
        if mount.type == pb.MOUNT_TYPE_BIND and not is_absolute:
            raise InvalidArgument(f"invalid bind mount source, must be an absolute path: {mount.source}")
        if mount.type == pb.MOUNT_TYPE_VOLUME and is_absolute:
            raise InvalidArgument(
                f"invalid volume mount source, must not be an absolute path: {mount.source}"
            )
        if mount.type == pb.MOUNT_TYPE_TMPFS and mount.source:
            raise InvalidArgument("invalid tmpfs source, source must be empty")
        if any(list(option.words) not in (["exec"], ["noexec"]) for option in mount.tmpfs_options.options):
            raise InvalidArgument(f"invalid option of the tmpfs at {mount.target}: use exec or noexec")


def _validate_health(health: pb.HealthConfig) -> None:
    for field, duration_ns in (
        ("Interval", health.interval_ns),
        ("Timeout", health.timeout_ns),
        ("StartPeriod", health.start_period_ns),
        ("StartInterval", health.start_interval_ns),
    ):
        if duration_ns and duration_ns < HEALTH_DURATION_NS_MIN:
            raise InvalidArgument(f"ContainerSpec: {field} in HealthConfig cannot be less than 1ms")
    if health.retries < 0:
        raise InvalidArgument("ContainerSpec: Retries in HealthConfig cannot be negative")


def _validate_files(kind: str, references: Sequence[tuple[str, str, pb.FileTarget]]) -> None:
    """Raises InvalidArgument for an incomplete reference to a secret or config, or two to the same file."""
    taken: dict[tuple[str, int], str] = {}
    for object_id, name, file in references:
        if not object_id or not name:
            raise InvalidArgument(f"malformed {kind} reference")
        if not file.name:
            raise InvalidArgument(f"malformed file {kind} reference, invalid target file name provided")
        if kind == "secret" and is_project_file(file):
            raise InvalidArgument(f"secret {name} cannot be writable or an archive: only configs can")
        target = (file.name, max(file.archive_part, 1))
        if target in taken:
            raise InvalidArgument(
                f"{kind} references '{taken[target]}' and '{name}' have a conflicting target: '{file.name}'"
            )
        taken[target] = name


def _validate_update(config: pb.UpdateConfig, kind: str) -> None:
    if config.delay_ns < 0:
        raise InvalidArgument(f"TaskSpec: {kind}-delay cannot be negative")
    if config.monitor_ns < 0:
        raise InvalidArgument(f"TaskSpec: {kind}-monitor cannot be negative")
    # Written so that NaN is refused.
    if not 0 <= config.max_failure_ratio <= 1:
        raise InvalidArgument(f"TaskSpec: {kind}-maxfailureratio cannot be less than 0 or bigger than 1")


def _validate_budget(spec: pb.ServiceSpec) -> None:
    budget = spec.disruption_budget
    if spec.HasField("disruption_budget") and not spec.mode.HasField("replicated"):
        raise InvalidArgument(
            "max-unavailable needs a replicated service: other modes have no number of replicas to count from"
        )
    if budget.max_unavailable > REPLICAS_MAX:
        raise InvalidArgument(f"max-unavailable must be at most {REPLICAS_MAX}")
    if budget.group and not (_NAME.fullmatch(budget.group) and len(budget.group) <= NAME_LENGTH_MAX):
        raise InvalidArgument(
            f"max-unavailable-group must be a name of at most {NAME_LENGTH_MAX} letters, digits, - and _"
        )


def _validate_gates(spec: pb.ServiceSpec) -> None:
    """Validates the rollout's canary and pre_start steps. Raises InvalidArgument."""
    canary, steps = spec.canary, spec.pre_start.steps
    if is_job(spec.mode) and (canary.tasks or steps):
        raise InvalidArgument(
            "jobs have no rollouts, and so neither a canary nor pre_start: "
            f"remove these settings from job {spec.name}"
        )
    for option, duration_ns in (
        ("update-canary-wait", canary.wait_ns),
        ("pre-start-timeout", spec.pre_start.timeout_ns),
    ):
        if not 0 <= duration_ns <= GATE_DAYS_MAX * 86_400 * 10**9:
            raise InvalidArgument(f"{option} must be between 0 and {GATE_DAYS_MAX} days")
    if canary.wait_ns and not canary.tasks:
        raise InvalidArgument("update-canary-wait needs update-canary: the number of tasks to hold after")
    if canary.tasks > REPLICAS_MAX:
        raise InvalidArgument(f"update-canary must be at most {REPLICAS_MAX}")
    if spec.pre_start.timeout_ns and not steps:
        raise InvalidArgument("pre-start-timeout needs a pre_start step")
    if len(steps) > PRE_START_STEPS_MAX:
        raise InvalidArgument(f"pre_start may have at most {PRE_START_STEPS_MAX} steps")
    for number, step in enumerate(steps, start=1):
        if not (step.image or step.command or step.args):
            raise InvalidArgument(f"pre_start step {number} needs a command or an image")
        if step.image and not is_image_reference(step.image):
            raise InvalidArgument(f'pre_start step {number}: "{step.image}" is not a valid repository/tag')


def _validate_endpoint(endpoint: pb.EndpointSpec) -> None:
    taken: dict[tuple[int, int], set[str]] = defaultdict(set)
    for port in endpoint.ports:
        if endpoint.mode == pb.ENDPOINT_MODE_DNSRR and port.publish_mode == pb.PUBLISH_MODE_INGRESS:
            raise InvalidArgument(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode"
            )
        if not 1 <= port.target_port <= PORT_MAX:
            raise InvalidArgument(
                f"EndpointSpec: invalid target port {port.target_port}: Must be between 1 and {PORT_MAX}"
            )
        if port.published_port > PORT_MAX:
            raise InvalidArgument(
                f"EndpointSpec: invalid published port {port.published_port}: Must be at most {PORT_MAX}"
            )
        _validate_publication(port)
        if not port.published_port:
            continue
        # In host mode, each of the host's addresses has a port of that number; empty: all of them.
        is_on_one = port.publish_mode == pb.PUBLISH_MODE_HOST and not is_unspecified(port.host_ip)
        address = port.host_ip if is_on_one else ""
        others = taken[port.protocol, port.published_port]
        if others and (not address or others & {"", address}):
            raise InvalidArgument(_describe_duplicate(endpoint, port))
        others.add(address)


def _describe_duplicate(endpoint: pb.EndpointSpec, port: pb.PortConfig) -> str:
    name = f"{port.published_port}/{word_of(pb.PortProtocol, port.protocol)}"
    text = f"EndpointSpec: duplicate published ports provided: {name}"
    same = (
        p for p in endpoint.ports if (p.protocol, p.published_port) == (port.protocol, port.published_port)
    )
    first = next(same)
    if first.host_ip == port.host_ip:
        return text
    text += f" on {first.host_ip or 'all addresses'} and {port.host_ip or 'all addresses'}"
    if first.publish_mode == port.publish_mode == pb.PUBLISH_MODE_HOST:
        return text
    return (
        f"{text}. The routing mesh publishes a port on one address or on all. Remove one of the two, or use "
        "mode=host, with one service for each node that is constrained to it and names only its addresses"
    )


def _validate_publication(port: pb.PortConfig) -> None:
    """Validates a published port's source mode and host IP. Raises InvalidArgument."""
    routed = port.publish_mode == pb.PUBLISH_MODE_INGRESS
    if port.source == pb.PORT_SOURCE_PRESERVE and not routed:
        raise InvalidArgument(
            "EndpointSpec: source=preserve is for ports published with ingress mode; "
            "host mode always preserves the client's address"
        )
    if not port.host_ip:
        return
    try:
        address = ipaddress.ip_address(port.host_ip)
    except ValueError:
        raise InvalidArgument(
            f"EndpointSpec: invalid host IP {port.host_ip!r}: Must be an IP address"
        ) from None
    if routed and isinstance(address, ipaddress.IPv6Address):
        if address.is_multicast or address.is_link_local or address.scope_id or address.ipv4_mapped:
            raise InvalidArgument(
                f"EndpointSpec: invalid host IP {port.host_ip}: "
                "Must not be a multicast, link-local or IPv4-mapped address, or have a zone"
            )
        if port.protocol == pb.PORT_PROTOCOL_SCTP:
            raise InvalidArgument(f"EndpointSpec: invalid host IP {port.host_ip}: Must be IPv4 with SCTP")
