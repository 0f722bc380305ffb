"""A task of the measurement: HTTP, WebSocket and gRPC, beside PostgreSQL and Redis. Stops gracefully.

Every answer names the node. A request may ask that its answer be held back for some seconds.
"""

import asyncio
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import grpc
import redis.asyncio
from aiohttp import web

NODE = os.environ.get("NODE", "")
HTTP_PORT, GRPC_PORT = 8000, 9000
PUSH_SECONDS = 0.2

_listeners: set[web.WebSocketResponse] = set()


async def answer(request: web.Request) -> web.Response:
    await asyncio.sleep(float(request.query.get("hold", 0)))
    return web.Response(text=NODE)


async def push(request: web.Request) -> web.WebSocketResponse:
    """Sends a message at once, and then one every so many seconds."""
    listener = web.WebSocketResponse(timeout=1)
    await listener.prepare(request)
    _listeners.add(listener)
    with suppress(ConnectionError):
        while not listener.closed:
            await listener.send_str(NODE)
            with suppress(TimeoutError):
                await listener.receive(timeout=float(request.query["every"]))
    _listeners.discard(listener)
    return listener


async def call(hold: bytes, _context: object) -> bytes:
    await asyncio.sleep(float(hold))
    return NODE.encode()


async def publish() -> None:
    client = redis.asyncio.Redis()
    while True:
        with suppress(redis.ConnectionError):
            await client.publish("busy", NODE)
        await asyncio.sleep(PUSH_SECONDS)


async def close_listeners(_app: web.Application) -> None:
    await asyncio.gather(*(listener.close(code=1001) for listener in list(_listeners)))


async def serve() -> None:
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    calls = grpc.aio.server()
    handlers = {"call": grpc.unary_unary_rpc_method_handler(call)}
    calls.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("node", handlers)])
    calls.add_insecure_port(f"0.0.0.0:{GRPC_PORT}")
    await calls.start()
    app = web.Application()
    app.add_routes([web.route("*", "/", answer), web.get("/push", push)])
    app.on_shutdown.append(close_listeners)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=5)
    await runner.setup()
    await web.TCPSite(runner, "0.0.0.0", HTTP_PORT, backlog=4096).start()
    publishing = asyncio.create_task(publish())
    await stopping.wait()
    publishing.cancel()
    await asyncio.gather(runner.cleanup(), calls.stop(1))


if __name__ == "__main__":
    if NODE:
        Path("/data/node").write_text(NODE)
        # Debian's redis-tools has the server under another name.
        server = ["redis-server", "--save", "", "--protected-mode", "no", "--dbfilename", NODE]
        subprocess.Popen(server, executable="/usr/bin/redis-check-rdb", stdout=subprocess.DEVNULL)
        subprocess.Popen(["/start"], stdout=subprocess.DEVNULL)
    asyncio.run(serve())
