"""`--publish-rm`: finds the published ports that a user means, and removes them.

A port is named as it is published, `8443:80`, or by its target port alone, as in Docker. If no port
has that target, the number is taken for a published port. Fields that are left out match anything,
except the protocol, which defaults to TCP.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.ports import parse_port
from swarmlet.cli.errors import CliError
from swarmlet.cli.output.tasks import host_port
from swarmlet.util.fields import LONG_SYNTAX, parse_fields


class Named(NamedTuple):
    """The ports that one flag names."""

    text: str
    ports: Sequence[pb.PortConfig]
    is_mode_said: bool

    def among(self, ports: Sequence[pb.PortConfig], named: pb.PortConfig) -> set[int]:
        """The positions of the `ports` that match `named`, which is one of this flag's ports."""
        found = {number for number, port in enumerate(ports) if self._means(named, port)}
        if found or named.published_port:
            return found
        published = pb.PortConfig()
        published.CopyFrom(named)
        published.published_port = named.target_port
        for number, port in enumerate(ports):
            published.target_port = port.target_port
            if self._means(published, port):
                found.add(number)
        return found

    def _means(self, named: pb.PortConfig, port: pb.PortConfig) -> bool:
        return (
            (named.target_port, named.protocol) == (port.target_port, port.protocol)
            and named.published_port in (0, port.published_port)
            and named.host_ip in ("", port.host_ip)
            and (not self.is_mode_said or named.publish_mode == port.publish_mode)
            and named.source in (pb.PORT_SOURCE_MASQUERADE, port.source)
        )


def parse_named_ports(text: str) -> Named:
    """Takes the same forms as `parse_port`."""
    fields = parse_fields(text) if LONG_SYNTAX.search(text) else ()
    return Named(text, parse_port(text), any(field.lower().startswith("mode=") for field in fields))


def without(
    ports: Sequence[pb.PortConfig], removals: Iterable[Named], assigned: Sequence[pb.PortConfig]
) -> list[pb.PortConfig]:
    """The ports that are left after the removals.

    `assigned` has the same ports with the numbers that the cluster chose; empty before it has
    chosen. Raises CliError for a port that is not published.
    """
    shown = assigned if len(assigned) == len(ports) else ports
    gone: set[int] = set()
    for removal in removals:
        for named in removal.ports:
            meant = removal.among(shown, named)
            if not meant:
                raise CliError(f"port {removal.text} is not published; {_told(shown)}")
            gone |= meant
    return [port for number, port in enumerate(ports) if number not in gone]


def _told(ports: Sequence[pb.PortConfig]) -> str:
    if not ports:
        return "the service publishes none"
    in_host_mode = {False: "", True: " (host)"}
    texts = [host_port(p) + in_host_mode[p.publish_mode == pb.PUBLISH_MODE_HOST] for p in ports]
    return f"the service publishes {', '.join(texts)}"
