"""Parses requests: query values as Docker's daemon reads them, filters, and JSON bodies.

All functions raise InvalidArgument, or `TooLarge`, for invalid input.
"""

import asyncio
import json
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

from aiohttp import web
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.errors import InvalidArgument, SwarmletError
from swarmlet.control.filters import has_labels
from swarmlet.util.quantities import parse_moment

BODY_BYTES_MAX: Final = 2 * 1024 * 1024
"""The largest possible config has 1.4 MB in JSON."""
SMALL_BODY_BYTES: Final = 64 * 1024
"""Larger bodies are parsed in a thread, as they could block the event loop."""
_UINT64_END: Final = 2**64
_FALSE: Final = frozenset({"", "0", "no", "false", "none"})
_STRICT: Final = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("0", "f", "F", "false", "FALSE", "False", ""), False),
}

_SECONDS = re.compile(r"([0-9]{1,10})(?:\.([0-9]{1,9}))?")


class TooLarge(SwarmletError):
    http_status = 413


def flag(request: web.Request, name: str) -> bool:
    """Parses a boolean query parameter.

    Go's clients send 1, Python's True; any value that does not mean no counts as yes.
    """
    return is_true(request.query.get(name, ""))


def is_true(text: str) -> bool:
    return text.strip().lower() not in _FALSE


def strict_flag(request: web.Request, name: str) -> bool:
    """Parses one of the few boolean query parameters that Docker parses strictly."""
    text = request.query.get(name, "")
    if text not in _STRICT:
        raise InvalidArgument(f"invalid value for {name}: {text}")
    return _STRICT[text]


def moment_ns(request: web.Request, name: str) -> int | None:
    """A time given in seconds since 1970, with a fraction; None if it is not given."""
    text = request.query.get(name, "")
    if not text:
        return None
    match = _SECONDS.fullmatch(text)
    if match is None:
        raise InvalidArgument(f"invalid value for {name}: {text}: expected seconds since 1970")
    return int(match[1]) * 10**9 + int((match[2] or "").ljust(9, "0"))


def object_version(request: web.Request, word: str) -> int:
    """The version of the object that the client had read before it requested the change."""
    text = request.query.get("version", "")
    is_number = text.isascii() and text.isdecimal() and len(text) <= len(str(_UINT64_END))
    if not is_number or int(text) >= _UINT64_END:
        raise InvalidArgument(f"invalid {word} version '{text}'")
    return int(text)


def filters_of(request: web.Request) -> list[pb.Filter]:
    """Parses `{"label": {"a=b": true}}`, as Go's clients write it, or `{"label": ["a=b"]}`, as others do."""
    text = request.query.get("filters", "")
    try:
        values_by_key = json.loads(text) if text else {}
    except ValueError, RecursionError:
        raise InvalidArgument("invalid filter: the parameter filters is not JSON") from None
    if not isinstance(values_by_key, dict | None):
        raise InvalidArgument('invalid filter: expected an object, such as {"name": ["web"]}')
    return [_parse_filter(key, values) for key, values in (values_by_key or {}).items()]


def _parse_filter(key: str, values: object) -> pb.Filter:
    if not isinstance(values, dict | list) or not all(isinstance(value, str) for value in values):
        raise InvalidArgument(f"invalid filter '{key}': expected a list of strings")
    try:
        return pb.Filter(key=key, values=values)
    except ValueError:
        raise InvalidArgument("invalid filter: expected strings of valid Unicode") from None


class PruneConditions:
    """The label and age filters of a prune request.

    Raises InvalidArgument for a filter that Docker does not have here.
    """

    def __init__(self, filters: Mapping[str, Sequence[str]]) -> None:
        for key in filters:
            if key not in ("label", "label!", "until"):
                raise InvalidArgument(f"invalid filter '{key}'")
        self._labels = filters.get("label", ())
        self._unwanted = filters.get("label!", ())
        until = filters.get("until", ())
        if len(until) > 1:
            raise InvalidArgument("more than one until filter specified")
        try:
            self._until = parse_moment(until[0], datetime.now(UTC)) if until else None
        except ValueError as error:
            raise InvalidArgument(f"invalid value for until: {error}") from None

    def are_met_by(self, labels: Mapping[str, str], created_at: Timestamp) -> bool:
        if self._until is not None and created_at.ToDatetime(tzinfo=UTC) > self._until:
            return False
        return has_labels(labels, self._labels) and not any(
            has_labels(labels, [label]) for label in self._unwanted
        )


async def message_of[M: Message](request: web.Request, kind: type[M]) -> M:
    """Parses the request's body, which is Docker's JSON, into a protobuf message."""
    return await _parse(request, partial(from_docker, kind))


async def json_of(request: web.Request) -> dict[str, Any]:
    """The body as JSON, for requests in which Docker's form differs from the swarm's objects."""
    data = await _parse(request, lambda document: document)
    if not isinstance(data, dict):
        raise InvalidArgument("the document: expected an object")
    return data


async def _parse[R](request: web.Request, convert: Callable[[object], R]) -> R:
    """Parses the request's JSON body and applies `convert`, in a thread if the body is large."""
    body = await _read_body(request)

    def parse() -> R:
        try:
            # Docker takes no body for an empty object.
            data = json.loads(body) if body else {}
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(f"invalid JSON: {error}") from None
        return convert(data)

    return await asyncio.to_thread(parse) if len(body) > SMALL_BODY_BYTES else parse()


async def _read_body(request: web.Request) -> bytes:
    """Reads the request's body, and checks its size and content type."""
    if (request.content_length or 0) > BODY_BYTES_MAX:
        raise _too_large()
    try:
        body = await request.read()
    except web.HTTPRequestEntityTooLarge:
        raise _too_large() from None
    content_type = request.headers.get("Content-Type", "")
    if (content_type or body) and request.content_type != "application/json":
        raise InvalidArgument(f"unsupported Content-Type header ({content_type}): must be 'application/json'")
    return body


def _too_large() -> TooLarge:
    return TooLarge(f"the request is too large: its body may have {BODY_BYTES_MAX} bytes")
