"""The options of a route: as `--route` has them, and their stored form. Pure.

Whatever is accepted here must be valid for Traefik, which would drop the route, or refuse all routes.
"""

import ipaddress
import re
from collections.abc import Iterable
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument

RANGES_MAX = 256
HEADERS_MAX = 32
HEADER_VALUE_LENGTH_MAX = 4_096
URL_LENGTH_MAX = 1_024
PROTOCOLS = {"http": "", "https": "https", "h2c": "h2c", "grpc": "h2c"}
"""What users may write, and what is stored for it."""

_QUOTED_MAX = 80
_PORT_MAX = 65_535
_NAME = r"[A-Za-z0-9][\w.-]{0,127}"
_PATH = r"(?:/(?:[\w.~!$&'()*+,;=:@-]|%[0-9A-Fa-f]{2})*)*"
_QUERY = r"(?:\?(?:[\w.~!$&'()*+,;=:@/?-]|%[0-9A-Fa-f]{2})*)?"
_FORWARD_AUTH = re.compile(rf"({_NAME}):([0-9]{{1,5}})((?=/){_PATH}{_QUERY})?", re.ASCII)
REDIRECT = re.compile(rf"(https?)://([\w.-]+)(?::([0-9]{{1,5}}))?({_PATH})", re.ASCII)
"""Its groups are the scheme, host, port and path."""
_HEADER_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,127}")
_CONNECTION_HEADERS = {"Connection", "Content-Length", "Host", "Trailer", "Transfer-Encoding", "Upgrade"}
_SWITCHES = ("strip-path", "sticky")
_TEXTS = ("redirect-to", "basic-auth", "protocol")
_KEYS = (*_TEXTS, "forward-auth", "forward-auth-header", "allow", "header", *_SWITCHES)


def parse_options(fields: Iterable[str]) -> pb.RouteOptions:
    """Reads fields like `allow=10.0.0.0/8`. Raises InvalidArgument."""
    options, seen_keys = pb.RouteOptions(), set()
    for field in fields:
        key, equals, value = field.partition("=")
        if key not in _KEYS:
            raise invalid("option", key, f"a route has {', '.join(sorted(_KEYS))}")
        if key in _SWITCHES and equals and value not in ("true", "false"):
            raise invalid("option", field, "write true or false")
        if key not in _SWITCHES and not value:
            raise invalid("option", key, "it needs a value")
        if key in seen_keys and key in (*_TEXTS, "forward-auth"):
            raise invalid("option", key, "it is given twice")
        seen_keys.add(key)
        _set_option(options, key, value)
    return options


def _set_option(options: pb.RouteOptions, key: str, value: str) -> None:
    """Stores one `key=value` field of `--route` in `options`; lists are appended to.

    Raises InvalidArgument.
    """
    if key in _SWITCHES:
        setattr(options, key.replace("-", "_"), value != "false")
    elif key in _TEXTS:
        setattr(options, key.replace("-", "_"), value)
    elif key == "forward-auth":
        options.forward_auth.MergeFrom(parse_forward_auth(value))
    elif key == "forward-auth-header":
        options.forward_auth.headers.append(value)
    elif key == "allow":
        options.allow.append(value)
    else:
        name, colon, text = value.partition(":")
        if not colon or name in options.headers:
            raise invalid("header", name, "write NAME:VALUE, once for each name")
        options.headers[name] = text


def parse_forward_auth(text: str) -> pb.ForwardAuth:
    """Reads SERVICE:PORT[/PATH]. Raises InvalidArgument."""
    match = _FORWARD_AUTH.fullmatch(text) if len(text) <= URL_LENGTH_MAX else None
    if match is None or not 1 <= int(match[2]) <= _PORT_MAX:
        raise invalid("login service", text, "write SERVICE:PORT[/PATH], like auth:9091/api/verify")
    return pb.ForwardAuth(service=match[1], port=int(match[2]), path=match[3])


def forward_auth_text(auth: pb.ForwardAuth) -> str:
    """Formats the login service's address as SERVICE:PORT[/PATH]."""
    return f"{auth.service}:{auth.port}{auth.path}"


def option_texts(route: pb.Route) -> list[str]:
    """Returns the route's options as `parse_options` reads them."""
    options = route.options
    texts = {key: getattr(options, key.replace("-", "_")) for key in _TEXTS}
    if options.HasField("forward_auth"):
        texts["forward-auth"] = forward_auth_text(options.forward_auth)
    return [
        *(f"{key}={value}" for key, value in texts.items() if value),
        *(f"forward-auth-header={name}" for name in options.forward_auth.headers),
        *(f"allow={address_range}" for address_range in options.allow),
        *(f"header={name}:{value}" for name, value in sorted(options.headers.items())),
        *(key for key in _SWITCHES if getattr(options, key.replace("-", "_"))),
    ]


def canonical_options(route: pb.Route) -> pb.RouteOptions | None:
    """Returns the stored form of the route's options; None if it has none. Raises InvalidArgument."""
    requested_options, options = route.options, deepcopy(route.options)
    if requested_options.protocol and requested_options.protocol not in PROTOCOLS:
        raise invalid("protocol", requested_options.protocol, f"write one of {', '.join(PROTOCOLS)}")
    options.protocol = PROTOCOLS.get(requested_options.protocol, "")
    options.allow[:] = canonical_ranges(requested_options.allow)
    if requested_options.basic_auth and not re.fullmatch(_NAME, requested_options.basic_auth, re.ASCII):
        # Not quoted: it may be a password.
        raise InvalidArgument("invalid basic-auth: give the name of a secret with lines of htpasswd")
    if requested_options.HasField("forward_auth"):
        options.forward_auth.CopyFrom(_canonical_forward_auth(requested_options.forward_auth))
    options.headers.clear()
    for written, name in zip(
        requested_options.headers, _header_names(list(requested_options.headers)), strict=True
    ):
        options.headers[name] = _header_value(name, requested_options.headers[written])
    if requested_options.strip_path and not route.path.strip("/"):
        raise invalid("option", "strip-path", "the route has no path")
    if requested_options.redirect_to:
        options.redirect_to = _canonical_redirect(requested_options.redirect_to)
        if route.target_port or options.strip_path or options.sticky or options.protocol:
            reason = "no request reaches a task, so leave out the port, strip-path, sticky and protocol"
            raise invalid("redirect to", requested_options.redirect_to, reason)
    return options if options.ByteSize() else None


def canonical_ranges(texts: Iterable[str]) -> list[str]:
    """Returns addresses and ranges as sorted, distinct CIDR ranges. Raises InvalidArgument."""
    ranges = set()
    for count, text in enumerate(texts):
        if count == RANGES_MAX:
            raise InvalidArgument(f"too many address ranges: at most {RANGES_MAX} can be given")
        try:
            interface = ipaddress.ip_interface(text)
        except ValueError:
            interface = None
        if interface is None or "%" in text or getattr(interface, "ipv4_mapped", None):
            raise invalid("address range", text, "write an address, or a range like 192.0.2.0/24")
        if int(interface) != int(interface.network.network_address):
            raise invalid("address range", text, f"write {interface.ip} or {interface.network}")
        ranges.add(str(interface.network))
    return sorted(ranges)


def invalid(what: str, text: str, hint: str) -> InvalidArgument:
    """Builds the error "invalid WHAT 'TEXT': ADVICE", and shortens a long text."""
    quoted_text = text if len(text) <= _QUOTED_MAX else f"{text[:_QUOTED_MAX]}..."
    return InvalidArgument(f"invalid {what} {quoted_text!r}: {hint}")


def _canonical_forward_auth(requested_auth: pb.ForwardAuth) -> pb.ForwardAuth:
    """Returns a validated copy with capitalized, sorted header names. Raises InvalidArgument."""
    if not requested_auth.service:
        raise invalid("option", "forward-auth-header", "it needs forward-auth")
    auth = parse_forward_auth(forward_auth_text(requested_auth))
    if {".", ".."} & set(auth.path.lower().replace("%2e", ".").partition("?")[0].split("/")):
        raise invalid("login service", forward_auth_text(requested_auth), "its path cannot have . or ..")
    auth.headers.extend(sorted(_header_names(list(requested_auth.headers))))
    return auth


def _header_names(requested_names: list[str]) -> list[str]:
    """Returns the header names capitalized. Raises InvalidArgument for invalid, reserved or repeated ones."""
    if len(requested_names) > HEADERS_MAX:
        raise InvalidArgument(f"too many headers: a route can have at most {HEADERS_MAX}")
    names = ["-".join(map(str.capitalize, name.split("-"))) for name in requested_names]
    for written, name in zip(requested_names, names, strict=True):
        if not _HEADER_NAME.fullmatch(written):
            raise invalid("header", written, "a name has ASCII letters, digits, - and _")
        if name in _CONNECTION_HEADERS:
            raise invalid("header", written, "only the router can set it")
        if names.count(name) > 1:
            raise invalid("header", written, "it is given twice")
    return names


def _header_value(name: str, value: str) -> str:
    """Returns the header's value without surrounding space. Raises InvalidArgument."""
    if len(value) > HEADER_VALUE_LENGTH_MAX or not (value.isascii() and value.strip().isprintable()):
        limit = f"at most {HEADER_VALUE_LENGTH_MAX} ASCII characters"
        raise invalid("header", name, f"its value must be one line of {limit}")
    return value.strip()


def _canonical_redirect(text: str) -> str:
    """Returns the redirect URL with a scheme (https by default), a lower-case host and no final slash.

    Raises InvalidArgument.
    """
    url = text if "://" in text else f"https://{text}"
    match = REDIRECT.fullmatch(url) if len(url) <= URL_LENGTH_MAX else None
    if match is None or not 1 <= int(match[3] or 1) <= _PORT_MAX:
        raise invalid("redirect to", text, "write an ASCII URL like https://example.com/new, without ? and #")
    scheme, host, port, path = match.groups()
    return f"{scheme}://{host.lower()}{f':{int(port)}' if port else ''}{path.rstrip('/')}"
