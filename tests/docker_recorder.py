"""Runs the real `docker` client against a fake engine, which records its create and update requests."""

import asyncio
import json
import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

API_VERSION = "1.50"
DOCKER = shutil.which("docker") or ""


class Recorder:
    """A fake engine of a swarm that has only the `external` objects.

    `created` has the JSON bodies of create requests, by resource type. `services` has the services that can
    be updated, by name, and `updated` the bodies of update requests.
    """

    def __init__(self, external: dict[str, list[str]] | None = None) -> None:
        self.created: dict[str, list[dict[str, Any]]] = {
            noun: [] for noun in ("networks", "secrets", "configs", "services")
        }
        self.services: dict[str, dict[str, Any]] = {}
        self.updated: list[dict[str, Any]] = []
        self._external = external or {}

    def _known(self, noun: str) -> list[dict[str, Any]]:
        names = [*self._external.get(noun, []), *(str(made["Name"]) for made in self.created[noun])]
        return [
            {"ID": f"id-of-{name}", "Name": name, "Scope": "swarm", "Spec": {"Name": name}} for name in names
        ]

    async def answer(self, request: web.Request) -> web.Response:
        headers = {"Api-Version": API_VERSION, "Ostype": "linux", "Swarm": "active/manager"}
        parts = request.path.strip("/").split("/")
        noun, *rest = parts[1:] if parts[0].startswith("v1.") else parts
        if noun == "_ping":
            return web.Response(text="OK", headers=headers)
        if noun == "info":
            return web.json_response({"Swarm": {"ControlAvailable": True}}, headers=headers)
        if request.method == "POST" and rest == ["create"]:
            made = await request.json()
            self.created[noun].append(made)
            return web.json_response({"ID": f"id-of-{made['Name']}"}, status=201, headers=headers)
        if request.method == "POST":
            self.updated.append(await request.json())
            return web.json_response({}, headers=headers)
        if noun == "services" and rest and rest[0] in self.services:
            return web.json_response(self.services[rest[0]], headers=headers)
        known = self._known(noun)
        if not rest:
            desired = json.loads(request.query.get("filters", "{}"))
            return web.json_response([k for k in known if "label" not in desired], headers=headers)
        found = [k for k in known if k["Name"] == rest[0]]
        if not found:
            return web.json_response({"message": f"{rest[0]} not found"}, status=404, headers=headers)
        return web.json_response(found[0], headers=headers)


@contextmanager
def recording(socket: Path, recorder: Recorder) -> Iterator[None]:
    """Serves on a unix socket, on a thread of its own."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", recorder.answer)
    runner = web.AppRunner(app)

    async def start() -> None:
        await runner.setup()
        await web.UnixSite(runner, str(socket)).start()

    try:
        asyncio.run_coroutine_threadsafe(start(), loop).result()
        yield
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def docker_says(*words: str) -> str:
    """Returns the stdout of a `docker` command, or "" if the client is not installed."""
    if not DOCKER:
        return ""
    return subprocess.run([DOCKER, *words], capture_output=True, text=True, check=False).stdout


def client_version() -> int:
    """Returns the major version of the `docker` client, or 0 if it is not installed."""
    found = re.search(r"version (\d+)", docker_says("--version"))
    return int(found[1]) if found else 0


def flags_of(*command: str) -> set[str]:
    """The long flags that `docker COMMAND --help` lists; none where there is no such command."""
    output = docker_says(*command, "--help")
    # Of an unknown command the client shows the help of the noun above it.
    if f"docker {' '.join(command)}" not in output:
        return set()
    return set(re.findall(r"^ +(?:-\w, )?(--[\w-]+)(?= |$)", output, re.MULTILINE))
