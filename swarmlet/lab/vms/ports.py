"""Which port of the host leads to a published port, and the forwarder's report of that."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.taskstate import is_running
from swarmlet.lab import layout as layouts
from swarmlet.lab.layout import Layout
from swarmlet.lab.vms.resources import LOOPBACK
from swarmlet.util.files import replace_file

_UNPRIVILEGED_MIN = 1024
_PRIVILEGED_OFFSET = 8000


@dataclass
class Port:
    service: str
    published: int
    protocol: str
    local: int
    """The port of the loopback address."""
    nodes: list[str] = field(default_factory=list)
    """The names of the nodes that serve the published port."""
    error: str = ""
    """Why it is not forwarded."""

    def row(self) -> tuple[str, str, str, str]:
        """Returns the port's row in the table of `lab status`."""
        local_end = f"not forwarded: {self.error}" if self.error else f"{LOOPBACK}:{self.local}"
        return (
            self.service,
            f"{self.published}/{self.protocol}",
            local_end,
            "" if self.error else ", ".join(self.nodes),
        )


def published(
    services: Iterable[pb.Service], tasks: Sequence[pb.Task], nodes: Mapping[str, str]
) -> list[Port]:
    """The swarm's published ports. `nodes` are the names of the nodes that can serve, by their ids."""
    ports_by_key: dict[tuple[int, str], Port] = {}

    def add(service: pb.Service, config: pb.PortConfig, names: Iterable[str]) -> None:
        number, protocol = config.published_port, word_of(pb.PortProtocol, config.protocol)
        local = number if number >= _UNPRIVILEGED_MIN else number + _PRIVILEGED_OFFSET
        port = ports_by_key.setdefault((number, protocol), Port(service.spec.name, number, protocol, local))
        port.nodes = sorted({*port.nodes, *names})

    for service in services:
        for config in service.endpoint.ports:
            if config.published_port:
                add(service, config, nodes.values() if config.publish_mode == pb.PUBLISH_MODE_INGRESS else ())
        for task in tasks:
            if task.service_id == service.id and is_running(task) and task.node_id in nodes:
                for config in task.status.port_status.ports:
                    add(service, config, [nodes[task.node_id]])
    for port in ports_by_key.values():
        owner = ports_by_key.get((port.local, port.protocol), port)
        if port.protocol != "tcp":
            port.error = "only TCP is forwarded"
        elif owner is not port:
            port.error = f"port {port.local} leads to {owner.service}"
    return [ports_by_key[key] for key in sorted(ports_by_key)]


def save(layout: Layout, ports: Iterable[Port]) -> None:
    """Writes the forwarder's report of the forwarded ports."""
    replace_file(_report_file(layout), [json.dumps([asdict(port) for port in ports]).encode()])


def load(layout: Layout) -> list[Port]:
    """The ports as the forwarder last saw them."""
    try:
        return [Port(**fields) for fields in json.loads(_report_file(layout).read_text())]
    except FileNotFoundError:
        return []


def forget(layout: Layout) -> None:
    """Deletes the forwarder's report of the forwarded ports."""
    _report_file(layout).unlink(missing_ok=True)


def _report_file(layout: Layout) -> Path:
    return layout.directory / layouts.VMS / "ports.json"
