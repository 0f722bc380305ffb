"""Published ports as people write them, in flags and files."""

import ipaddress
import re

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word
from swarmlet.util.fields import LONG_SYNTAX, parse_fields, parse_pair

_PROTOCOLS = by_word(pb.PortProtocol)
_PUBLISH_MODES = by_word(pb.PublishMode)
_PORT_SOURCES = by_word(pb.PortSource)
_PORTS_PER_FLAG_MAX = 65535


class InvalidPortNumber(ValueError):
    """A number or a range is wrong, and not another part of the text."""


def parse_port(text: str) -> list[pb.PortConfig]:
    """Parses a published port, or a range of them, in the long or the short syntax.

    The long one is `published=8080,target=80,protocol=tcp,mode=ingress`, optionally with `source=preserve`
    and `host_ip=192.0.2.1`. The short one is `[192.0.2.1:]8080:80/tcp`.
    """
    return _parse_long_syntax(text) if LONG_SYNTAX.search(text) else _parse_short_syntax(text)


def _parse_long_syntax(text: str) -> list[pb.PortConfig]:
    port, numbers = pb.PortConfig(), {"target": [0], "published": [0]}
    for field in parse_fields(text):
        key, value = parse_pair(field)
        value = value.lower()
        if key == "protocol":
            if value not in _PROTOCOLS:
                raise ValueError(f"invalid protocol value '{value}'")
            port.protocol = _PROTOCOLS[value]
        elif key == "mode":
            if value not in _PUBLISH_MODES:
                raise ValueError(f"invalid publish mode value ({value}): must be either 'ingress' or 'host'")
            port.publish_mode = _PUBLISH_MODES[value]
        elif key in numbers:
            is_range = value.find("-") > 0
            numbers[key] = (
                _range(f"{key} port range", value) if is_range else [_parse_port_number(key, value)]
            )
        elif key == "source":
            if value not in _PORT_SOURCES:
                raise ValueError(f"invalid source value ({value}): must be either 'masquerade' or 'preserve'")
            port.source = _PORT_SOURCES[value]
        elif key == "host_ip":
            port.host_ip = _parse_host_ip(value)
        else:
            raise ValueError(f"invalid field key: {key}")
    targets, published = numbers["target"], numbers["published"]
    if targets == [0]:
        raise ValueError("missing mandatory field 'target'")
    if published == [0]:
        published *= len(targets)
    if len(targets) == 1:
        targets *= len(published)
    if len(targets) != len(published):
        raise ValueError(f"invalid ranges: {len(published)} published ports for {len(targets)} target ports")
    ports = [pb.PortConfig(published_port=p, target_port=t) for p, t in zip(published, targets, strict=True)]
    for expanded in ports:
        expanded.MergeFrom(port)
    return ports


def _parse_port_number(which: str, text: str) -> int:
    if not re.fullmatch(r"[0-9]+", text):
        raise InvalidPortNumber(f"invalid {which} port ({text}): value must be an integer: invalid syntax")
    if int(text) > 65535:
        raise InvalidPortNumber(
            f"invalid {which} port ({text}): value must be an integer: value out of range"
        )
    return int(text)


def _parse_host_ip(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise ValueError(f"invalid host_ip ({text}): value must be an IP address") from None


def _parse_short_syntax(text: str) -> list[pb.PortConfig]:
    ports, slash, protocol = text.partition("/")
    protocol = (protocol or "tcp").lower()
    address, _, rest = ports.rpartition(":")
    host, _, published = address.rpartition(":")
    if slash and protocol not in _PROTOCOLS:
        raise ValueError(f"invalid proto: {protocol}")
    if not rest:
        raise ValueError(f"no port specified: {text}<empty>")
    host_ip = _parse_host_ip(host.removeprefix("[").removesuffix("]")) if host else ""
    targets = _range("containerPort", rest)
    sources = _range("hostPort", published) if published else [0] * len(targets)
    if len(targets) == 1:
        targets = targets * len(sources)
    if len(targets) != len(sources):
        raise InvalidPortNumber(
            f"invalid ranges specified for container and host Ports: {rest} and {published}"
        )
    return [
        pb.PortConfig(
            protocol=_PROTOCOLS[protocol], target_port=target, published_port=source, host_ip=host_ip
        )
        for source, target in zip(sources, targets, strict=True)
    ]


def _range(which: str, text: str) -> list[int]:
    """Parses "80" or "8000-8010" into port numbers. Raises InvalidPortNumber, which names `which`."""
    match = re.fullmatch(r"(\d+)(?:-(\d+))?", text, re.ASCII)
    if match is None:
        raise InvalidPortNumber(f"invalid {which}: {text}")
    first, last = int(match[1]), int(match[2] or match[1])
    if last > _PORTS_PER_FLAG_MAX or first > last:
        raise InvalidPortNumber(f"invalid {which}: {text}")
    return list(range(first, last + 1))
