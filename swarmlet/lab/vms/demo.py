"""The demo on virtual machines: three replicas, a rolling update under load, power losses and a crash.

Every command is run as shown. Each claim is checked on the way; one that does not hold is shown and makes
the exit status 1.
"""

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from time import monotonic

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.taskstate import is_ready
from swarmlet.lab import example
from swarmlet.lab import layout as layouts
from swarmlet.lab.loadgen import LoadGenerator
from swarmlet.lab.lost_majority import LostMajority
from swarmlet.lab.show import Show, run_swarmlet, say_kept, take_down
from swarmlet.lab.vms import create, download, ports, resources
from swarmlet.lab.vms.cluster import VmLab

SERVICE = "web"
REPLICAS = 3
URL = f"http://{resources.LOOPBACK}:{example.PUBLISHED_PORT}/"

_REQUESTS_PER_SECOND = 50
_EMULATED_REQUESTS_PER_SECOND = 2
_CONVERGE_TIMEOUT_SECONDS = 60.0
_REQUEST_TIMEOUT_SECONDS = 5.0
_POLL_SECONDS = 0.2
_SAMPLE_REQUESTS = 9
_FETCH_BUSYBOX = """
set -e
cd "$(mktemp -d)"
apt-get download -qq busybox-static >&2 || { apt-get update -qq && apt-get download -qq busybox-static; } >&2
dpkg-deb --fsys-tarfile *.deb | tar -xO --wildcards '*/bin/busybox'
"""
"""Prints a web server for the machines' processor, from where they got Docker: the demo needs no registry."""


def run(directory: Path | None, *, image: str, keep: bool, memory_mib: int | None = None) -> int:
    """Runs the demo in a new lab; returns the exit status. Raises the error if the lab cannot be made."""
    lab_directory = directory or layouts.default_directory()
    dir_flags = [] if directory is None else ["--dir", str(directory)]
    began = monotonic()
    resources.require_port(example.PUBLISHED_PORT, "the demo's service")
    show = Show()
    show.title("swarmlet: three virtual machines, one service, two power losses")
    show.chapter("Three virtual machines become one cluster")
    flags = ["--image", download.shown(image)] if image else []
    flags += ["--memory", f"{memory_mib}m"] if memory_mib else []
    show.command(["swarmlet", "lab", "up", "--vms", *flags, *dir_flags])
    lab = create.up(lab_directory, managers=3, workers=0, image=image, memory_mib=memory_mib, say=show.output)
    try:
        show.time("three machines installed and ready", monotonic() - began)
        asyncio.run(_Scenario(show, lab, dir_flags).play())
    except SwarmletError as error:
        show.holds("the demo ran to its end", False, error.message)
    finally:
        (say_kept if keep else take_down)(show, lab_directory, dir_flags)
    show.end(monotonic() - began)
    return 1 if show.broken else 0


class _Scenario:
    def __init__(self, show: Show, lab: VmLab, dir_flags: list[str]) -> None:
        self._show = show
        self._lab = lab
        self._dir_flags = dir_flags
        self._slowdown = lab.layout.slowdown
        self._rate = _EMULATED_REQUESTS_PER_SECOND if lab.layout.emulated else _REQUESTS_PER_SECOND
        self._names = [node.name for node in lab.layout.nodes]

    async def play(self) -> None:
        """Runs the chapters: create a service, update it under load, and kill two managers."""
        await self._run_swarmlet("node", "ls")
        await self._create_service()
        await self._update()
        await self._lose_majority(await self._kill_leader())

    async def _create_service(self) -> None:
        self._show.chapter("A service with three replicas, published on every node")
        program = await self._lab.machine(self._names[0]).run(_FETCH_BUSYBOX)
        image_and_command = await asyncio.to_thread(self._load_image, program)
        began = monotonic()
        await self._run_swarmlet(
            *("service", "create", "--name", SERVICE, "--replicas", str(REPLICAS), "--env", "VERSION=1"),
            *("--publish", f"{example.PUBLISHED_PORT}:{example.TARGET_PORT}"),
            *("--no-resolve-image", *image_and_command),
        )
        self._show.time("three replicas running", monotonic() - began)
        await self._run_swarmlet("service", "ps", SERVICE)
        await self._check_answers(self._names, "version 1")

    async def _update(self) -> None:
        """Runs a rolling update under load, and checks that no request fails."""
        rate = self._rate
        self._show.chapter(f"Rolling update, under {rate} requests a second to every node in turn")
        start_seconds = round(example.SLOW_START_SECONDS * self._slowdown)
        self._show.report(f"version 2 needs {start_seconds} s to listen, and has no health check")
        slow_start = f"START_SECONDS={start_seconds}"
        began = monotonic()
        async with LoadGenerator([URL], rate=rate, timeout=_REQUEST_TIMEOUT_SECONDS * self._slowdown) as load:
            await self._run_swarmlet(
                "service", "update", "--env-add", "VERSION=2", "--env-add", slow_start, SERVICE
            )
        outcome = load.outcome
        self._show.time("rolling update of 3, one at a time", monotonic() - began)
        self._show.figure("requests during the update / failed", f"{outcome.total} / {outcome.failed}")
        self._show.holds(
            f"{outcome.total} requests during the update, {outcome.failed} failed",
            outcome.ok > 0 and outcome.failed == 0,
            "; ".join(outcome.examples),
        )
        await self._check_answers(self._names, "version 2")

    async def _kill_leader(self) -> str:
        """Kills the leader, waits for the failover, and returns the dead machine's name."""
        leader = await self._await_view(lambda *_: True, "a leader")
        node_id = self._lab.layout.node(leader).node_id
        self._show.chapter(f"Power loss of the leader, {leader}: its whole machine dies at once")
        began = monotonic()
        await self._run_swarmlet("lab", "kill", leader, *self._dir_flags)
        successor = await self._await_view(lambda *_: True, "a new leader")
        self._show.time("leader killed: a new one elected", monotonic() - began)
        await self._await_view(
            lambda tasks: sum(is_ready(task) and task.node_id != node_id for task in tasks) >= REPLICAS,
            f"{REPLICAS} tasks on the other nodes",
        )
        seconds = monotonic() - began
        self._show.time("leader killed: all replicas running elsewhere", seconds)
        self._show.holds(
            f"{successor} leads, and {REPLICAS} tasks run on the survivors after {seconds:.1f} s", True
        )
        await self._run_swarmlet("node", "ls")
        await self._run_swarmlet("service", "ps", SERVICE)
        await self._check_answers([name for name in self._names if name != leader], "version 2")
        return leader

    async def _lose_majority(self, dead: str) -> None:
        """Kills a second manager beside `dead`, and crashes a replica on the last."""
        chapter = LostMajority(self._show, self._lab, self._dir_flags, SERVICE, self._rate, self._slowdown)
        second, survivor = await chapter.choose_nodes(dead)

        async def crash(task: pb.Task) -> None:
            kill = ("docker", "kill", task.status.container_status.container_id[:12])
            await self._run_swarmlet("lab", "exec", *self._dir_flags, survivor, *kill)

        await chapter.play(second, survivor, URL, crash)
        await self._run_swarmlet("service", "ps", SERVICE)

    def _load_image(self, program: bytes) -> list[str]:
        """Loads an image of this busybox binary into the lab, and returns the service's image and command."""
        with tempfile.TemporaryDirectory() as directory:
            busybox = Path(directory, "busybox")
            busybox.write_bytes(program)
            busybox.chmod(0o755)
            return example.prepare_hosts(self._lab.load_image, busybox)

    async def _check_answers(self, nodes: list[str], expected: str) -> None:
        """Waits until the port is forwarded to `nodes`, and checks that responses contain `expected`.

        Shows a curl command, but makes the requests in Python: not every host has curl.
        """
        async for _ in self._attempts(f"port {example.PUBLISHED_PORT} to be forwarded"):
            forwarded = ports.load(self._lab.layout)
            if errors := [port.error for port in forwarded if port.error]:
                raise FailedPrecondition(errors[0])
            if [port.nodes for port in forwarded] == [nodes]:
                break
        self._show.command(["curl", URL])
        timeout = _REQUEST_TIMEOUT_SECONDS * self._slowdown
        outcome = await LoadGenerator([URL] * _SAMPLE_REQUESTS, rate=1, timeout=timeout).once()
        self._show.output("\n".join(sorted(outcome.bodies)))
        self._show.holds(
            f"{outcome.total} requests through {', '.join(nodes)} are answered by {expected}",
            not outcome.failed and all(expected in body for body in outcome.bodies),
            f"failures: {outcome.reasons()}",
        )

    async def _await_view(self, holds: Callable[[list[pb.Task]], bool], what: str) -> str:
        """Waits for a leader for whose tasks the condition holds, and returns its name."""
        async for _ in self._attempts(what):
            # No leader for the moment, or one that has just died: ask again.
            with contextlib.suppress(SwarmletError):
                leader = await self._lab.leader()
                async with self._lab.connect(leader) as client:
                    if holds(
                        await client.tasks(timeout=_REQUEST_TIMEOUT_SECONDS * self._slowdown, service=SERVICE)
                    ):
                        break
        return leader

    async def _attempts(self, what: str) -> AsyncIterator[None]:
        """Yields at intervals, and raises FailedPrecondition when the time is up."""
        timeout = _CONVERGE_TIMEOUT_SECONDS * self._slowdown
        deadline = monotonic() + timeout
        while monotonic() < deadline:
            yield
            await asyncio.sleep(_POLL_SECONDS * self._slowdown)
        raise FailedPrecondition(f"waited {timeout:.0f} s for {what}")

    async def _run_swarmlet(self, *words: str) -> None:
        await run_swarmlet(self._show, self._lab, *words)
