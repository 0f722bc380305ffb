"""A terminal in a task: bytes as binary messages in both directions; its size and its end as JSON."""

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

import structlog
from aiohttp import WSMsgType, web

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, SwarmletError, Unauthenticated
from swarmlet.dashboard.cookies import cookie_of
from swarmlet.dashboard.request_context import PARTS, access_of, control_of
from swarmlet.monitoring.view_model import dumps
from swarmlet.util.task_set import cancel

_SHELL: Final = ("sh", "-c", "command -v bash >/dev/null && exec bash || exec sh")
_CELLS_MAX: Final = 1_000
_MESSAGE_BYTES_MAX: Final = 1024 * 1024
_HEARTBEAT_SECONDS: Final = 20.0
_CHECK_SECONDS: Final = 10.0

log = structlog.get_logger(__name__)


async def serve(request: web.Request) -> web.WebSocketResponse:
    """Runs an interactive shell in a task, and relays it over a WebSocket."""
    access, control = await access_of(request), await control_of(request)
    reference = request.query.get("of", "")
    first = pb.ExecRequest(reference=reference)
    first.spec.command.extend(_SHELL)
    first.spec.env.append("TERM=xterm-256color")
    first.spec.tty = first.spec.stdin = True
    first.spec.size.CopyFrom(_size(request.query.get("rows", ""), request.query.get("columns", "")))
    socket = web.WebSocketResponse(
        heartbeat=_HEARTBEAT_SECONDS, max_msg_size=_MESSAGE_BYTES_MAX, compress=False
    )
    await socket.prepare(request)
    request.app[PARTS].tabs[socket] = cookie_of(request)
    log.info("a shell was opened", user=access.name, task=reference, peer=request.remote)
    inputs: asyncio.Queue[pb.ExecInput] = asyncio.Queue(1)

    async def exec_requests() -> AsyncGenerator[pb.ExecRequest]:
        yield first
        while True:
            yield pb.ExecRequest(input=await inputs.get())

    async def forward_output() -> None:
        last: dict[str, object] = {}
        try:
            async with aclosing(control.exec(exec_requests())) as outputs:
                async for output in outputs:
                    if output.stdout or output.stderr:
                        await socket.send_bytes(output.stdout or output.stderr)
                    elif output.WhichOneof("output") == "exit_code":
                        last["exit"] = output.exit_code
        except SwarmletError as error:
            last["error"] = error.message
        except ConnectionError:
            return
        await socket.send_str(dumps(last))
        await socket.close()

    async def check() -> None:
        """Closes the shell once its user is no longer authenticated."""
        try:
            while True:
                await asyncio.sleep(_CHECK_SECONDS)
                await access_of(request)
        except Unauthenticated as refusal:
            await socket.send_str(dumps({"error": refusal.message}))
            await socket.close()

    forwarding, checking = asyncio.create_task(forward_output()), asyncio.create_task(check())
    try:
        async for message in socket:
            if forwarding.done():
                break
            if message.type is WSMsgType.BINARY:
                await inputs.put(pb.ExecInput(stdin=message.data))
            elif message.type is WSMsgType.TEXT:
                size = json.loads(message.data)
                await inputs.put(pb.ExecInput(size=_size(str(size["rows"]), str(size["columns"]))))
    except ValueError, KeyError, TypeError, SwarmletError:
        # The dashboard's pages send no invalid messages, so just end the shell.
        pass
    finally:
        await cancel(forwarding, checking)
        del request.app[PARTS].tabs[socket]
        log.info("a shell was closed", user=access.name, task=reference)
    return socket


def _size(rows: str, columns: str) -> pb.TerminalSize:
    """Parses a terminal size. Raises InvalidArgument."""
    if not all(
        text.isdecimal() and len(text) < 5 and 0 < int(text) <= _CELLS_MAX for text in (rows, columns)
    ):
        raise InvalidArgument(f"rows and columns: expected a number up to {_CELLS_MAX} each")
    return pb.TerminalSize(rows=int(rows), columns=int(columns))
