"""How long `stack deploy` and `stack rm` take for given Compose files, beside what the tasks need.

DIRECTORY has the files as NUMBER-NAME.yml, and in files-NUMBER/ what one refers to, with its variables in
vars.env. They are not changed: a second file puts a sleeping container in the place of every image, has
every health check succeed, and leaves out what such hosts lack, which is encryption and volume plugins.
What a stack expects to be there is made first: external networks, secrets and configs, and labels of nodes.

What the tasks need is read from the events of the hosts' engines. A deployment needs the time until every
container runs, or is healthy where it has a check, and has gone on for as long as its service is watched
(`update_config.monitor`, 5 s); a removal the time until the last container has ended.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import docker
import yaml

from benchmarks.harness import Board, Report, run
from benchmarks.overlay_lab import SERVICE_LABEL, overlay_lab
from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.convergence.goal import monitor_of
from swarmlet.lab.cluster import Lab
from tests.engine.engine import IMAGE

RATIO_MAX = 1.3
COMMAND_TIMEOUT_SECONDS = 300.0
# A shell as the first process ends at SIGTERM only where it says so.
_SLEEP = ["sh", "-c", "trap 'exit 0' TERM; sleep 86400 & wait"]
_LABEL = re.compile(r"node\.labels\.(\S+?)\s*==\s*(\S+)")


class CommandFailed(Exception):
    """With what it printed."""


class Event(NamedTuple):
    """Of a container."""

    at: float
    """Seconds since 1970."""
    what: str
    container: str
    service: str


class Stack:
    """A Compose file, in a folder of its own with what it refers to."""

    def __init__(self, lab: Lab, file: Path, folder: Path) -> None:
        self.name = file.stem
        self._lab, self._folder = lab, folder
        self._environment = {**os.environ, "SWARMLET_HOST": lab.live_managers()[0].host}
        # As after an installation: the first command writes what the interpreter compiled.
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)
        companions = file.with_name(f"files-{file.stem.partition('-')[0]}")
        if companions.is_dir():
            shutil.copytree(companions, folder, dirs_exist_ok=True)
        shutil.copyfile(file, folder / "stack.yml")
        variables = folder / "vars.env"
        if variables.exists():
            pairs = (word.partition("=") for word in shlex.split(variables.read_text(), comments=True))
            self._environment |= {name: value for name, _, value in pairs}

    async def prepare(self) -> None:
        """Writes the second file, and makes what the stack expects to be there."""
        described = yaml.safe_load(await self.swarmlet("stack", "config", "-c", "stack.yml"))
        (self._folder / "here.yml").write_text(yaml.safe_dump(_stand_ins(described)))
        for noun in ("network", "secret", "config"):
            there = (await self.swarmlet(noun, "ls", "--format", "{{.Name}}")).split()
            for key, desired in described.get(f"{noun}s", {}).items():
                name = (desired or {}).get("name", key)
                if (desired or {}).get("external") and name not in there:
                    how = ["--driver", "overlay", name] if noun == "network" else [name, "stack.yml"]
                    await self.swarmlet(noun, "create", *how)
        labels = {"=".join(found) for found in _LABEL.findall(yaml.safe_dump(described, width=10_000))}
        for node in self._lab.layout.nodes if labels else ():
            added = [word for label in sorted(labels) for word in ("--label-add", label.strip("'\""))]
            await self.swarmlet("node", "update", *added, node.node_id)

    async def deploy(self) -> None:
        await self.swarmlet("stack", "deploy", "-c", "stack.yml", "-c", "here.yml", self.name)

    async def remove(self) -> None:
        await self.swarmlet("stack", "rm", self.name)

    async def swarmlet(self, *words: str) -> str:
        """What the command printed. Raises CommandFailed when it fails, or takes too long."""
        process = await asyncio.create_subprocess_exec(
            str(Path(sys.executable).with_name("swarmlet")),
            *words,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            cwd=self._folder,
            env=self._environment,
        )
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_SECONDS):
                output, errors = await process.communicate()
        except TimeoutError:
            process.kill()
            output, errors = b"", f"goes on after {COMMAND_TIMEOUT_SECONDS:g} s".encode()
        if process.returncode:
            raise CommandFailed(f"swarmlet {' '.join(words)}: {(output + errors).decode()}")
        return output.decode()


def _stand_ins(stack: Mapping[str, Any]) -> dict[str, Any]:
    """The second file."""
    services: dict[str, Any] = {}
    for name, service in stack["services"].items():
        services[name] = {"image": IMAGE, "entrypoint": _SLEEP[:2], "command": _SLEEP[2:]}
        if "test" in service.get("healthcheck", {}):
            services[name]["healthcheck"] = {"test": ["CMD", "true"]}

    def without(section: str, *keys: str) -> dict[str, Any]:
        objects = {key: value or {} for key, value in stack.get(section, {}).items()}
        return {
            key: {name: value for name, value in found.items() if name not in keys}
            for key, found in objects.items()
            if not found.get("external") and found.keys() & set(keys)
        }

    return {
        "services": services,
        "volumes": without("volumes", "driver", "driver_opts"),
        "networks": without("networks", "driver_opts"),
    }


def _events(lab: Lab, since: float, until: float) -> list[Event]:
    """What the engines of all hosts tell of tasks' containers, in any order. Blocks."""
    found = []
    desired = {"type": ["container"], "event": ["start", "health_status", "die"], "label": [SERVICE_LABEL]}
    for node in lab.layout.nodes:
        engine: Any = docker.APIClient(f"unix://{node.directory / 'docker.sock'}", version="auto")
        try:
            for event in engine.events(
                since=f"{since:.6f}", until=f"{until:.6f}", filters=desired, decode=True
            ):
                service = event["Actor"]["Attributes"][SERVICE_LABEL]
                found.append(Event(event["timeNano"] / 1e9, event["Action"], event["Actor"]["ID"], service))
        finally:
            engine.close()
    return found


async def _took(lab: Lab, command: Awaitable[None]) -> tuple[float, float, list[Event]]:
    """When it began and ended, in seconds since 1970, and what the engines did until then."""
    began = time.time()
    await command
    ended = time.time()
    return began, ended, await asyncio.to_thread(_events, lab, began, ended)


def _watched_until(events: Iterable[Event], services: Iterable[pb.Service]) -> float:
    """When the last container had been up for as long as its service is watched."""
    monitors = {service.spec.name: monitor_of(service) for service in services}
    started = {event.container: event for event in events if event.what == "start"}
    healthy = {e.container: e for e in sorted(events, reverse=True) if e.what == "health_status: healthy"}
    return max(event.at + monitors[event.service] for event in (started | healthy).values())


async def measure(options: argparse.Namespace, report: Report) -> None:
    files = [
        file
        for file in sorted(options.directory.glob("*.yml"))
        if not options.stacks or file.stem.partition("-")[0] in options.stacks
    ]
    async with overlay_lab(image=IMAGE) as lab, Board(lab) as board:
        for file in files:
            with tempfile.TemporaryDirectory(prefix="swarmlet-stack-") as folder:
                stack = Stack(lab, file, Path(folder))
                try:
                    await _measure_one(lab, board, stack, report)
                except CommandFailed as error:
                    report.met = False
                    print(f"{stack.name}: {error}", file=sys.stderr)


async def _measure_one(lab: Lab, board: Board, stack: Stack, report: Report) -> None:
    await stack.prepare()
    try:
        began, ended, events = await _took(lab, stack.deploy())
    except CommandFailed:
        await stack.remove()
        raise
    services = [s for s in board.services.values() if s.spec.labels.get(STACK_LABEL) == stack.name]
    up = max(event.at for event in events if event.what in ("start", "health_status: healthy"))
    needed = _watched_until(events, services) - began
    report.figure(f"{stack.name}: {len(services)} services, containers up after", up - began, unit="s")
    report.figure(f"{stack.name}: stack deploy", ended - began, unit="s")
    report.figure(f"{stack.name}: ratio to what its tasks need", (ended - began) / needed, at_most=RATIO_MAX)

    began, ended, events = await _took(lab, stack.remove())
    needed = max(event.at for event in events if event.what == "die") - began
    report.figure(f"{stack.name}: stack rm", ended - began, unit="s")
    report.figure(f"{stack.name}: ratio to the end of its tasks", (ended - began) / needed, at_most=RATIO_MAX)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.stacks", description=__doc__)
    parser.add_argument("directory", type=Path, metavar="DIRECTORY")
    parser.add_argument("stacks", nargs="*", metavar="NUMBER", help="only these (default: all)")
    return run("stacks", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
