"""HTTP responses in the form that Docker's clients expect."""

import asyncio
import json
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from aiohttp import web
from google.protobuf.message import Message

from swarmlet.api.docker_json import to_docker
from swarmlet.transport.addresses import is_ip_address

AT_ONCE_MAX: Final = 50
"""Longer lists are written in a thread: 10,000 tasks take a second."""

_COMMANDS_SHARED_WITH_DOCKER: Final = re.compile(
    r'(?<=")swarmlet(?= (swarm (init|join|join-token|leave|unlock)|service update|network create)\b)'
)


def json_response(data: object, status: int = 200) -> web.Response:
    return _encoded_json_response(_encode_json(data), status)


async def listing[M: Message](messages: Sequence[M], show: Callable[[M], Any] = to_docker) -> web.Response:
    """Returns a JSON array of the messages, each converted by `show`. Long lists are encoded in a thread."""

    def write() -> bytes:
        return _encode_json([show(message) for message in messages])

    return _encoded_json_response(
        write() if len(messages) <= AT_ONCE_MAX else await asyncio.to_thread(write), 200
    )


def adapt_task_spec(task: dict[str, Any]) -> None:
    """Makes the JSON of a task's spec what Docker's clients expect."""
    container = task.get("ContainerSpec", {})
    # Docker always reports it, although Linux has only one.
    container.setdefault("Isolation", "default")
    # Earlier versions stored any text. Clients from Docker 29 on fail to read a whole list because of one.
    if servers := container.get("DNSConfig", {}).get("Nameservers"):
        servers[:] = filter(is_ip_address, servers)


def refusal(status: int, text: str) -> web.Response:
    """Returns an error response in Docker's format."""
    return json_response({"message": for_docker(text)}, status)


def for_docker(text: str) -> str:
    """Replaces "swarmlet" with "docker" in the commands that an error recommends, if Docker has them.

    Leaves others, such as `swarmlet swarm update --allow`.
    """
    return _COMMANDS_SHARED_WITH_DOCKER.sub("docker", text)


def done(status: int = 200) -> web.Response:
    """Returns the empty response to a successful change."""
    return web.Response(status=status)


class ClosedResponse(web.StreamResponse):
    """An HTTP response that sends nothing and closes the connection."""

    def __init__(self) -> None:
        super().__init__()
        self.force_close()

    async def prepare(self, request: web.BaseRequest) -> None: ...
    async def write_eof(self, data: bytes = b"") -> None: ...


def _encode_json(data: object) -> bytes:
    text = json.dumps(data, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    # What a client sent may come back in an error.
    return text.encode(errors="replace") + b"\n"


def _encoded_json_response(body: bytes, status: int) -> web.Response:
    # Go's client reads the message of an error only where the type is exactly this, without a charset.
    return web.Response(body=body, status=status, headers={"Content-Type": "application/json"})
