"""`inspect --pretty`: services, nodes, secrets and configs as Docker lays them out for people."""

from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.defaults import PRE_START_TIMEOUT_NS
from swarmlet.api.enum_names import word_of
from swarmlet.api.jobs import schedule_of
from swarmlet.api.networks import data_path_text
from swarmlet.cli.output.formatting import pretty_word
from swarmlet.cli.output.tasks import protocol_word
from swarmlet.cli.values import format_bytes, format_duration, human_duration
from swarmlet.https.routes.options import option_texts
from swarmlet.rules.nodes.copies import describe_copies
from swarmlet.rules.nodes.departure import describe_gap
from swarmlet.rules.routes.spec import route_text

_NANO = 1_000_000_000


def _pairs(title: str, entries: Mapping[str, str], indent: str, separator: str = "=") -> Iterator[str]:
    """A line for each entry, below the title; nothing without entries."""
    if entries:
        yield title
    for key in sorted(entries):
        yield f"{indent}{key}{separator}{entries[key]}" if entries[key] else f"{indent}{key}"


def ago(stamp: Timestamp, now: datetime) -> str:
    return f"{human_duration((now - stamp.ToDatetime(tzinfo=UTC)).total_seconds())} ago"


def _format_timestamp(stamp: Timestamp) -> str:
    return f"{stamp.ToDatetime(tzinfo=UTC):%Y-%m-%d %H:%M:%S}.{stamp.nanos:09d} +0000 utc"


def _filled(*fields: tuple[str, object]) -> Iterator[str]:
    """A line for each field that has a value."""
    return (f"{title}{value}" for title, value in fields if value)


def describe(stored_object: Any) -> str:
    """Formats a service, a node, a secret or a config for `inspect --pretty`."""
    if isinstance(stored_object, pb.Service):
        return pretty_service(stored_object)
    return (
        _pretty_node(stored_object)
        if isinstance(stored_object, pb.Node)
        else _pretty_secret_or_config(stored_object)
    )


def pretty_service(service: pb.Service) -> str:
    at = datetime.now(UTC)
    spec = service.spec
    container = spec.task_template.container_spec
    lines = [
        "",
        f"ID:\t\t{service.id}",
        f"Name:\t\t{spec.name}",
        *_pairs("Labels:", spec.labels, " "),
        *_mode_lines(spec.mode),
        *_schedule_lines(service, at),
        *_autoscale_lines(service, at),
        *_follow_image_lines(service, at),
        *_backup_lines(service, at),
        *_update_status_lines(service.update_status, at),
        *_placement_lines(spec.task_template.placement),
        *_restart_lines(spec.task_template.restart_policy),
        *_rollout_lines("UpdateConfig", "Update order:      ", spec.update_config),
        *_rollout_lines("RollbackConfig", "Rollback order:    ", spec.rollback_config),
        *_canary_and_pre_start_lines(spec),
        *_disruption_budget_lines(service),
        *(["Port Check:\toff"] if service.spec.no_port_check else []),
        "ContainerSpec:",
        f" Image:\t\t{container.image}",
        *_container_lines(container),
        *_file_lines("Configs", [(c.file.name, c.config_name) for c in container.configs]),
        *_file_lines(
            "Secrets", [(", $".join((s.file.name, *s.env)), s.secret_name) for s in container.secrets]
        ),
        *_log_driver_lines(spec.task_template),
        *_resource_lines(spec.task_template.resources),
    ]
    networks = [network.target for network in spec.task_template.networks]
    if networks:
        lines.append("Networks: " + " ".join(networks) + " ")
    lines.append(f"Endpoint Mode:\t{word_of(pb.EndpointMode, spec.endpoint_spec.mode)}")
    lines += _port_lines(service.endpoint.ports)
    if routes := spec.endpoint_spec.routes:
        lines.append("Routes:")
        for route in routes:
            lines += [f" {route_text(route)}", *(f"  {text}" for text in option_texts(route))]
    lines += _healthcheck_lines(container)
    return _joined(lines)


def _joined(lines: Iterable[str]) -> str:
    """Joins the lines, escaping newlines within them so that a value cannot pass for the next field."""
    return "\n".join(line.replace("\n", "\\n") for line in lines)


def _mode_lines(mode: pb.ServiceMode) -> Iterator[str]:
    kind = mode.WhichOneof("mode")
    if kind == "global":
        yield "Service Mode:\tGlobal"
    elif kind == "replicated":
        yield "Service Mode:\tReplicated"
        yield f" Replicas:\t{mode.replicated.replicas}"
    elif kind == "replicated_job":
        yield "Service Mode:\tReplicated Job"
        yield f" Completions:\t{mode.replicated_job.total_completions}"
    else:
        yield "Service Mode:\tGlobal Job"


def _schedule_lines(service: pb.Service, now: datetime) -> Iterator[str]:
    schedule, status = schedule_of(service.spec.mode), service.job_status
    if schedule is None:
        return
    yield "Schedule:"
    yield f" Cron:\t\t{schedule.cron}"
    yield f" Time zone:\t{schedule.time_zone or 'UTC'}"
    yield f" Concurrency:\t{word_of(pb.ScheduleConcurrency, schedule.concurrency)}"
    yield f" Missed runs:\t{word_of(pb.ScheduleMissed, schedule.missed)}"
    if schedule.timeout_ns:
        yield f" Timeout:\t{format_duration(schedule.timeout_ns)}"
    if status.HasField("last_execution"):
        yield f" Last run:\t{ago(status.last_execution, now)}"
    if status.HasField("next_run"):
        yield f" Next run:\t{status.next_run.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"
    if status.skipped:
        yield f" Left out:\t{status.skipped}"


def _autoscale_lines(service: pb.Service, now: datetime) -> Iterator[str]:
    if not service.spec.mode.replicated.HasField("autoscale"):
        return
    autoscale = service.spec.mode.replicated.autoscale
    yield "Autoscale:"
    yield f" Replicas:\t{autoscale.min} to {autoscale.max}"
    yield f" CPU:\t\t{autoscale.cpu_percent}%"
    if autoscale.interval_ns:
        yield f" Interval:\t{format_duration(autoscale.interval_ns)}"
    if autoscale.window_ns:
        yield f" Window:\t{format_duration(autoscale.window_ns)}"
    if service.autoscale_status.message:
        yield f" Last change:\t{ago(service.autoscale_status.scaled_at, now)}"
        yield f" Message:\t{service.autoscale_status.message}"


def _follow_image_lines(service: pb.Service, now: datetime) -> Iterator[str]:
    if not service.spec.follow_image_ns:
        return
    status = service.follow_status
    yield "FollowImage:"
    yield f" Interval:\t{format_duration(service.spec.follow_image_ns)}"
    if status.digest:
        yield f" Digest:\t{status.digest}"
        yield f" Found:\t\t{ago(status.found_at, now)}"
    if status.HasField("checked_at"):
        yield f" Last check:\t{ago(status.checked_at, now)}"
        yield f" Next check:\t{status.next_check_at.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"
    yield f" Message:\t{status.message}"


def _backup_lines(service: pb.Service, now: datetime) -> Iterator[str]:
    if not service.spec.HasField("backup"):
        return
    policy, status = service.spec.backup, service.backup_status
    yield "Backup:"
    yield f" Schedule:\t{policy.cron} ({policy.time_zone or 'UTC'})"
    fields = {
        " Database:\t": policy.database,
        " Command:\t": policy.command,
        " Restore:\t": policy.restore_command,
        " Stop:\t\t": "true" if policy.stop else "",
        " Timeout:\t": format_duration(policy.timeout_ns) if policy.timeout_ns else "",
        " Last success:\t": ago(status.last_success, now) if status.HasField("last_success") else "never",
        " Error:\t\t": status.error,
    }
    yield from (title + value for title, value in fields.items() if value)


def _update_status_lines(status: pb.UpdateStatus, now: datetime) -> Iterator[str]:
    if status.state == pb.UPDATE_STATE_NONE:
        return
    yield "UpdateStatus:"
    yield f" State:\t\t{word_of(pb.UpdateState, status.state)}"
    if status.HasField("started_at"):
        yield f" Started:\t{ago(status.started_at, now)}"
    if status.HasField("completed_at"):
        yield f" Completed:\t{ago(status.completed_at, now)}"
    yield f" Message:\t{status.message}"
    if status.output:
        yield " Output:"
        yield from (f"  {line}" for line in status.output.splitlines())


def _canary_and_pre_start_lines(spec: pb.ServiceSpec) -> Iterator[str]:
    if spec.canary.tasks:
        yield "Canary:"
        yield f" Tasks:\t\t{spec.canary.tasks}"
        yield f" Wait:\t\t{format_duration(spec.canary.wait_ns) if spec.canary.wait_ns else 'until promoted'}"
    if spec.pre_start.steps:
        yield "PreStart:"
        for step in spec.pre_start.steps:
            image = [f"(in {step.image})"] if step.image else []
            yield f" Step:\t\t{' '.join([*step.command, *step.args, *image])}"
        yield f" Timeout:\t{format_duration(spec.pre_start.timeout_ns or PRE_START_TIMEOUT_NS)}"


def _disruption_budget_lines(service: pb.Service) -> Iterator[str]:
    if not service.spec.HasField("disruption_budget"):
        return
    budget, wait = service.spec.disruption_budget, service.budget_wait
    yield "DisruptionBudget:"
    yield f" Max unavailable: {budget.max_unavailable}"
    fields = {" Group:\t\t": budget.group, " Waiting:\t": wait.reason, " To go on:\t": wait.remedy}
    yield from (title + value for title, value in fields.items() if value)


def _placement_lines(placement: pb.Placement) -> Iterator[str]:
    yield "Placement:"
    if placement.constraints:
        yield f" Constraints:\t[{' '.join(placement.constraints)}]"
    if placement.preferences:
        preferences = " ".join(f"spread={p.spread.spread_descriptor}" for p in placement.preferences)
        yield f" Preferences:   [{preferences}]"
    if placement.max_replicas:
        yield f" Max Replicas Per Node:   {placement.max_replicas}"
    if placement.sticky_volumes:
        yield " Sticky Volumes:   true"
    if placement.HasField("sticky_wait_ns"):
        yield f" Sticky Wait:   {format_duration(placement.sticky_wait_ns)}"
    if placement.HasField("pin_volumes"):
        yield f" Pin Volumes:   {str(placement.pin_volumes).lower()}"
    if placement.HasField("single_writer"):
        yield f" Single Writer:   {str(placement.single_writer).lower()}"


def _restart_lines(policy: pb.RestartPolicy) -> Iterator[str]:
    """Yields the restart policy if its delay grows. Docker does not show the policy at all."""
    if policy.max_delay_ns:
        yield "RestartPolicy:"
        if policy.HasField("delay_ns"):
            yield f" Delay:\t\t{format_duration(policy.delay_ns)}"
        yield f" Max Delay:\t{format_duration(policy.max_delay_ns)}"


def _rollout_lines(title: str, order_label: str, config: pb.UpdateConfig) -> Iterator[str]:
    if config == pb.UpdateConfig():
        return
    yield f"{title}:"
    yield f" Parallelism:\t{config.parallelism}"
    if config.delay_ns > 0:
        yield f" Delay:\t\t{format_duration(config.delay_ns)}"
    yield f" On failure:\t{word_of(pb.FailureAction, config.failure_action)}"
    if config.monitor_ns > 0:
        yield f" Monitoring Period: {format_duration(config.monitor_ns)}"
    yield f" Max failure ratio: {config.max_failure_ratio:g}"
    yield f" {order_label}{word_of(pb.UpdateOrder, config.order)}"


def _container_lines(container: pb.ContainerSpec) -> Iterator[str]:
    yield from _filled(
        (" Args:\t\t", "".join(f"{argument} " for argument in container.args)),
        (" Env:\t\t", "".join(f"{variable} " for variable in container.env)),
        (" Dir:\t\t", container.dir),
        (" Init:\t\t", str(container.init).lower() if container.HasField("init") else ""),
        (" User: ", container.user),
    )
    if container.capability_add or container.capability_drop:
        yield "Capabilities:"
    yield from _filled(
        (" Add: ", ", ".join(container.capability_add)), (" Drop: ", ", ".join(container.capability_drop))
    )
    yield from _pairs("SysCtls:", container.sysctls, " ", ": ")
    if container.ulimits:
        yield "Ulimits:"
        yield from (f" {u.name}: {u.soft}:{u.hard}" for u in container.ulimits)
    if container.mounts:
        yield "Mounts:"
    for mount in container.mounts:
        yield f" Target:\t{mount.target}"
        yield f"  Source:\t{mount.source}"
        yield f"  ReadOnly:\t{str(mount.read_only).lower()}"
        yield f"  Type:\t\t{word_of(pb.MountType, mount.type)}"


def _file_lines(title: str, files: list[tuple[str, str]]) -> Iterator[str]:
    """Yields the target and source of each secret or config, below the title."""
    if files:
        yield f"{title}:"
    for target, source in files:
        yield f" Target:\t{target}"
        yield f"  Source:\t{source}"


def _log_driver_lines(task: pb.TaskSpec) -> Iterator[str]:
    if not task.HasField("log_driver"):
        return
    yield "Log Driver:"
    if task.log_driver.name:
        yield f" Name:\t\t{task.log_driver.name}"
    yield from _pairs(" LogOpts:", task.log_driver.options, "  ", ":       ")


def _resource_lines(resources: pb.ResourceRequirements) -> Iterator[str]:
    yield "Resources:"
    for title, amount in (("Reservations", resources.reservations), ("Limits", resources.limits)):
        if not (amount.nano_cpus or amount.memory_bytes or amount.pids):
            continue
        yield f" {title}:"
        if amount.nano_cpus:
            yield f"  CPU:\t\t{amount.nano_cpus / _NANO:g}"
        if amount.memory_bytes:
            yield f"  Memory:\t{format_bytes(amount.memory_bytes)}"
        if amount.pids:
            yield f"  PIDs:\t\t{amount.pids}"


def _port_lines(ports: Iterable[pb.PortConfig]) -> Iterator[str]:
    for number, port in enumerate(ports):
        if number == 0:
            yield "Ports:"
        yield f" PublishedPort = {port.published_port}"
        yield f"  Protocol = {protocol_word(port)}"
        yield f"  TargetPort = {port.target_port}"
        yield f"  PublishMode = {word_of(pb.PublishMode, port.publish_mode)}"
        if port.host_ip:
            yield f"  HostIP = {port.host_ip}"
        if port.source != pb.PORT_SOURCE_MASQUERADE:
            yield f"  Source = {word_of(pb.PortSource, port.source)}"


def _healthcheck_lines(container: pb.ContainerSpec) -> Iterator[str]:
    if not container.HasField("healthcheck"):
        return
    health = container.healthcheck
    yield " Healthcheck:"
    yield f"  Interval = {format_duration(health.interval_ns)}"
    yield f"  Retries = {health.retries}"
    yield f"  StartPeriod =\t{format_duration(health.start_period_ns)}"
    yield f"  Timeout =\t{format_duration(health.timeout_ns)}"
    if health.test:
        yield "  Tests:"
        yield from (f"\t Test = {test}" for test in health.test)


def _pretty_node(node: pb.Node) -> str:
    description = node.description
    engine = description.engine
    plugins: dict[str, list[str]] = {}
    for plugin in engine.plugins:
        plugins.setdefault(plugin.type, []).append(plugin.name)
    lines = [
        f"ID:\t\t\t{node.id}",
        *_filled(("Name:\t\t\t", node.spec.name)),
        *_pairs("Labels:", node.spec.labels, " - "),
        f"Hostname:              \t{description.hostname}",
        f"Joined at:             \t{_format_timestamp(node.created_at)}",
        "Status:",
        f" State:\t\t\t{pretty_word(word_of(pb.NodeState, node.status.state))}",
        *_filled((" Message:              \t", pretty_word(node.status.message))),
        " Availability:         \t" + pretty_word(word_of(pb.NodeAvailability, node.spec.availability)),
        *_filled((" Address:\t\t", node.status.addr)),
        *(f" {copy}" for copy in describe_copies(node)),
        *(
            f" Silent:\t\tfor {describe_gap(gap.duration_ns)} until {_format_timestamp(gap.ended_at)}"
            for gap in node.status.gaps
        ),
        *_filled((" Data Path:\t\t", data_path_text(description.data_path))),
        *_manager_status_lines(node),
        "Platform:",
        f" Operating System:\t{description.platform.os}",
        f" Architecture:\t\t{description.platform.architecture}",
        "Resources:",
        f" CPUs:\t\t\t{description.resources.nano_cpus // _NANO}",
        f" Memory:\t\t{format_bytes(description.resources.memory_bytes)}",
        *_disk_lines(description.disk),
        *(["Plugins:"] if plugins else []),
        *(f" {kind}:\t\t{', '.join(plugins[kind])}" for kind in sorted(plugins)),
        f"Engine Version:\t\t{engine.engine_version}",
        *_pairs("Engine Labels:", engine.labels, " - "),
        *_filled(
            ("Runtime:\t\t", engine.runtime),
            ("Swarmlet Version:\t", description.swarmlet_version),
            ("Balancer:\t\t", engine.balancer),
            ("No overlays:\t\t", engine.without_overlays),
            ("No encryption:\t\t", engine.without_encryption),
        ),
    ]
    if (tls := description.tls_info).trust_root:
        subject, key = (
            b64encode(value).decode() for value in (tls.cert_issuer_subject, tls.cert_issuer_public_key)
        )
        lines += ["TLS Info:", " TrustRoot:", *tls.trust_root.split("\n")]
        lines += [f" Issuer Subject:\t{subject}", f" Issuer Public Key:\t{key}"]
    return _joined(lines)


def _disk_lines(disk: pb.Disk) -> Iterator[str]:
    if disk.size_bytes:
        note = " (nearly full: gets new tasks last)" if disk.nearly_full else ""
        note = f" ({disk.fault}: gets no new tasks)" if disk.fault else note
        yield f" Disk:\t\t\t{format_bytes(disk.free_bytes)} free of {format_bytes(disk.size_bytes)}{note}"


def _manager_status_lines(node: pb.Node) -> Iterator[str]:
    if not node.HasField("manager_status"):
        return
    status = node.manager_status
    yield "Manager Status:"
    yield f" Address:\t\t{status.addr}"
    yield f" Raft Status:\t\t{pretty_word(word_of(pb.Reachability, status.reachability))}"
    yield f" Leader:\t\t{'Yes' if status.leader else 'No'}"


def _pretty_secret_or_config(payload: pb.Secret | pb.Config) -> str:
    labels = _pairs("Labels:", payload.spec.labels, " - ")
    if isinstance(payload, pb.Secret):
        lines = [
            f"ID:              {payload.id}",
            f"Name:              {payload.spec.name}",
            *labels,
            f"Driver:            {payload.spec.driver.name}",
            f"Created at:        {_format_timestamp(payload.created_at)}",
            f"Updated at:        {_format_timestamp(payload.updated_at)}",
        ]
    else:
        lines = [
            f"ID:\t\t\t{payload.id}",
            f"Name:\t\t\t{payload.spec.name}",
            *labels,
            f"Created at:            \t{_format_timestamp(payload.created_at)}",
            f"Updated at:            \t{_format_timestamp(payload.updated_at)}",
            "Data:",
            *payload.spec.data.decode(errors="replace").split("\n"),
        ]
    return _joined(lines)
