"""Tasks as `service ps` and `node ps` show them, and the names behind the ids in them."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from math import ceil
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.taskstate import in_state_since, is_desired, is_running, is_terminal, place_of
from swarmlet.cli.output.formatting import pretty_word, write_rows
from swarmlet.cli.values import (
    familiar_image,
    format_duration,
    human_duration,
    natural_key,
    short_id,
)
from swarmlet.client.client import Client
from swarmlet.rules.tasks.closed_ports import summarize_not_ready
from swarmlet.rules.tasks.waits import Stopping, stopping_tasks, wait_of
from swarmlet.util.plurals import ellipsis
lazy from swarmlet.rules.services.revision import Revision

_HEADERS = {
    "ID": "ID",
    "Name": "NAME",
    "Image": "IMAGE",
    "Node": "NODE",
    "DesiredState": "DESIRED STATE",
    "CurrentState": "CURRENT STATE",
    "Error": "ERROR",
    "Ports": "PORTS",
}
_ERROR_WIDTH = 30
_NANO = 1_000_000_000

type _Revision = Revision
"""For a field, which would otherwise import it with its class: that is slow, and seldom needed."""


class Names(NamedTuple):
    """The names of nodes and services by id. An unknown id is shown unchanged."""

    nodes: Mapping[str, str] = {}
    services: Mapping[str, str] = {}
    canaries: Mapping[str, _Revision] = {}
    """By service, the revision that only canaries have so far."""
    stopped_for_backup: Collection[str] = ()
    """Ids of services."""

    @classmethod
    def fetch(cls, client: Client) -> Names:
        """Queries the names of all nodes and services, and which services have canaries or a backup stop."""
        nodes, services = {node.id: node for node in client.find(pb.Node)}, client.find(pb.Service)
        return cls(
            {n.id: n.spec.name or n.description.hostname or n.id for n in nodes.values()},
            {s.id: s.spec.name for s in services},
            {s.id: _revision(s, nodes) for s in services if s.gate.stage == pb.ROLLOUT_STAGE_CANARY},
            {s.id for s in services if s.backup_status.HasField("stopped_until")},
        )

    def is_canary(self, task: pb.Task) -> bool:
        revision = self.canaries.get(task.service_id)
        return (
            revision is not None and is_desired(task) and not task.one_off and not revision.is_outdated(task)
        )

    def node(self, node_id: str) -> str:
        return self.nodes.get(node_id, node_id)

    def service(self, service_id: str) -> str:
        return self.services.get(service_id, service_id)

    def task(self, task: pb.Task) -> str:
        """Returns the task's display name, such as "web.2"."""
        return f"{self.service(task.service_id)}.{place_of(task)}"


def _revision(service: pb.Service, nodes: Mapping[str, pb.Node]) -> Revision:
    return Revision(service, nodes.get)


def write_tasks(
    client: Client,
    tasks: Iterable[pb.Task],
    *,
    template: str | None,
    no_resolve: bool,
    no_trunc: bool,
    quiet: bool,
) -> None:
    """Prints tasks by service and slot, the newest of a slot first, the older ones indented below it."""
    names = Names() if no_resolve else Names.fetch(client)
    now = datetime.now(UTC)
    ordered = sorted(
        tasks, key=lambda t: (t.sequence, t.created_at.seconds, t.created_at.nanos), reverse=True
    )
    ordered.sort(key=lambda t: natural_key(names.task(t)))
    is_table = (template or "table").startswith("table")
    stopping = stopping_tasks(ordered)
    rows = []
    previous = ""
    for task in ordered:
        name = names.task(task)
        name_column = f" \\_ {name}" if is_table and name == previous else name
        rows.append(
            {**_task_row(task, names, truncate=not no_trunc, now=now, stopping=stopping), "Name": name_column}
        )
        previous = name
    write_rows(rows, _HEADERS, template=template, quiet=quiet)


def _task_row(
    task: pb.Task, names: Names, *, truncate: bool, now: datetime, stopping: Stopping
) -> dict[str, str]:
    image = task.spec.container_spec.image
    is_stopped = task.desired_state == pb.TASK_STATE_READY and task.service_id in names.stopped_for_backup
    wait_reason = "" if is_terminal(task.status.state) else task.status.wait_reason
    if (wait := wait_of(task, stopping, names.node)) and wait.hostname and not wait.is_routine:
        wait_reason = wait.cause
    if is_running(task) and task.status.HasField("not_ready"):
        reason = f"not ready: {task.status.not_ready.reason}"
        wait_reason = summarize_not_ready(task.status) if truncate else reason
    error = "; ".join(filter(None, (task.status.err, task.status.health_error, wait_reason)))
    error = error or ("waits for its backup" if is_stopped else _why_it_waits(task, now))
    error = ellipsis(error, _ERROR_WIDTH) if truncate else error
    since = (now - in_state_since(task).ToDatetime(tzinfo=UTC)).total_seconds()
    state = pretty_word(word_of(pb.TaskState, task.status.state))
    canary = " (canary)" if names.is_canary(task) else ""
    return {
        "ID": short_id(task.id) if truncate else task.id,
        "Image": familiar_image(image) if truncate else image,
        "Node": names.node(task.node_id),
        "DesiredState": pretty_word(word_of(pb.TaskState, task.desired_state)),
        "CurrentState": f"{state} {human_duration(since).lower()} ago{canary}",
        "Error": f'"{error}"' if error else "",
        "Ports": ",".join(host_port(port) for port in task.status.port_status.ports),
    }


def _why_it_waits(task: pb.Task, now: datetime) -> str:
    """Describes the wait for a restart whose delay grows; empty if the delay is always the same."""
    if task.desired_state != pb.TASK_STATE_READY or not task.restarts:
        return ""
    seconds = ceil((task.start_after.ToDatetime(tzinfo=UTC) - now).total_seconds())
    times = "once" if task.restarts == 1 else f"{task.restarts} times"
    return f"ended {times}, waits {format_duration(seconds * _NANO)}" if seconds > 0 else ""


def protocol_word(port: pb.PortConfig) -> str:
    return word_of(pb.PortProtocol, port.protocol)


def host_port(port: pb.PortConfig) -> str:
    """Formats a published port as `*:8080->80/tcp`."""
    return f"{_where(port.host_ip)}:{port.published_port}->{port.target_port}/{protocol_word(port)}"


def ingress_ports(ports: Sequence[pb.PortConfig]) -> str:
    """Formats ingress ports as `*:8080->80/tcp`, with neighbours joined to ranges as Docker does."""
    ranges: list[_Range] = []
    ingress = [port for port in ports if port.publish_mode == pb.PUBLISH_MODE_INGRESS]
    for port in sorted(ingress, key=lambda p: (protocol_word(p), p.host_ip, p.published_port)):
        last = ranges[-1] if ranges else None
        if last is not None and _continues(last, port):
            ranges[-1] = _Range(last.first, port)
        else:
            ranges.append(_Range(port, port))
    return ", ".join(
        f"{_where(first.host_ip)}:{_format_port_range(first.published_port, last.published_port)}"
        f"->{_format_port_range(first.target_port, last.target_port)}/{protocol_word(first)}"
        for first, last in ranges
    )


class _Range(NamedTuple):
    first: pb.PortConfig
    last: pb.PortConfig


def _continues(port_range: _Range, port: pb.PortConfig) -> bool:
    """Whether the port extends the range: the next published port, with the same or the next target."""
    first, last = port_range
    if (port.protocol, port.host_ip) != (last.protocol, last.host_ip):
        return False
    one_target = port.target_port == last.target_port == first.target_port
    apart = last.published_port - first.published_port
    both_advance = port.target_port == last.target_port + 1 and apart == last.target_port - first.target_port
    return port.published_port == last.published_port + 1 and (one_target or both_advance)


def _where(host_ip: str) -> str:
    """Formats a host IP for a port mapping: "*" if it is empty, and IPv6 in brackets."""
    return f"[{host_ip}]" if ":" in host_ip else host_ip or "*"


def _format_port_range(first: int, last: int) -> str:
    return f"{first}-{last}" if last > first else str(first)
