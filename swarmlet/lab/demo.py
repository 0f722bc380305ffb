"""The demo: a cluster keeps its service up while its nodes are killed.

Every command is run as shown. Each claim is measured and checked on the way; one that does not hold
is shown and makes the exit status 1.
"""

import asyncio
import contextlib
import signal
import ssl
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from time import monotonic

import aiohttp

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.taskstate import is_running
from swarmlet.lab import cluster, containers, example, hosts, processes, router_image
from swarmlet.lab import layout as layouts
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab
from swarmlet.lab.loadgen import LoadGenerator, fetch
from swarmlet.lab.lost_majority import LostMajority
from swarmlet.lab.show import Show, run_swarmlet, say_kept, take_down
from swarmlet.util.task_set import cancel

SERVICE = "web"
ROUTE = "web.test"
REQUESTS_PER_SECOND = 100
CONVERGE_TIMEOUT_SECONDS = 60.0
WRITE_TIMEOUT_SECONDS = 15.0
_POLL_SECONDS = 0.05


async def run(directory: Path | None, *, runtime: str, keep: bool) -> int:
    """Runs the demo in a new lab; returns the exit status. Raises the error if the lab cannot be made."""
    lab_directory = directory or layouts.default_directory()
    began = monotonic()
    show = Show()
    show.title("swarmlet: three managers, one service, real failures")
    may_use_engines = runtime != "process"
    runtime = await _usable_runtime(runtime, show)
    dir_flags = [] if directory is None else ["--dir", str(directory)]
    # Outside of the `try`: a lab that is there already is not the demo's to remove.
    lab = await _up(show, lab_directory, runtime, dir_flags)
    try:
        await Scenario(show, lab, dir_flags).play()
    except SwarmletError as error:
        show.holds("the demo ran to its end", False, error.message)
    finally:
        if not keep:
            await asyncio.to_thread(take_down, show, lab_directory, dir_flags)
    if may_use_engines and not show.broken and await asyncio.to_thread(_can_route):
        await _route(show)
    if keep:
        say_kept(show, lab_directory, dir_flags)
    show.end(monotonic() - began)
    return 1 if show.broken else 0


async def _usable_runtime(desired: str, show: Show) -> str:
    """The runtime to use: "auto" means docker only if there is also an image to run."""
    runtime = cluster.chosen_runtime(desired, show.report)
    if runtime == "docker":
        try:
            await asyncio.to_thread(example.image)
        except FailedPrecondition as error:
            if desired == "docker":
                raise
            show.report(f"{error.message}; running programs of this machine instead")
            return "process"
    return runtime


async def _up(show: Show, lab_directory: Path, runtime: str, dir_flags: list[str]) -> Lab:
    """Creates the demo's lab of three managers, and shows the command and its duration."""
    show.chapter("Three daemons, each on its own loopback address, become one cluster")
    show.command(["swarmlet", "lab", "up", "--managers", "3", "--runtime", runtime, *dir_flags])
    began = monotonic()
    lab = await cluster.up(lab_directory, managers=3, workers=0, runtime=runtime)
    show.time("cluster of three managers ready", monotonic() - began)
    show.holds("every node is Ready, every manager Reachable", True)
    return lab


def _can_route() -> bool:
    """Whether this machine can run the route demo: it needs hosts, a static busybox and a router."""
    try:
        hosts.require()
        return example.static_busybox() is not None and router_image.is_available()
    except SwarmletError:
        return False


async def _route(show: Show) -> None:
    """Demonstrates a route, in a lab of its own: routes need overlay networks, and so a host."""
    show.chapter("A host name with HTTPS, on a host with an engine of its own")
    # Short: a socket's path has at most 107 characters.
    with tempfile.TemporaryDirectory(prefix="swl-", dir="/tmp") as parent:
        lab_directory = Path(parent, "lab")
        show.command(["swarmlet", "lab", "up", "--hosts", "--managers", "1", "--dir", str(lab_directory)])
        try:
            await _serve_route(
                show, await cluster.up(lab_directory, managers=1, workers=0, runtime="docker", hosts=True)
            )
        except (SwarmletError, OSError, aiohttp.ClientError) as error:
            show.holds("the route answers", False, str(error))
        finally:
            if layouts.exists(lab_directory):
                show.command(["swarmlet", "lab", "down", "--dir", str(lab_directory)])
                await asyncio.to_thread(cluster.down, lab_directory)


async def _serve_route(show: Show, lab: Lab) -> None:
    """Creates a service with a route, and checks that it responds over HTTPS."""
    image = await asyncio.to_thread(router_image.load, lab, router_image.find_program())
    image_and_command = await asyncio.to_thread(example.prepare_hosts, lab.load_image)
    await run_swarmlet(show, lab, "swarm", "update", "--router-image", image)
    began = monotonic()
    await run_swarmlet(
        show,
        lab,
        *("service", "create", "--name", SERVICE, "--route", f"{ROUTE}:{example.TARGET_PORT}"),
        *("--env", "VERSION=1", "--update-monitor", "1s", "--no-resolve-image", *image_and_command),
    )
    show.time("route served by HTTPS", monotonic() - began)
    await run_swarmlet(show, lab, "route", "ls")
    (node,) = lab.layout.nodes
    async with lab.connect(node.name) as client:
        got = await result_or_raise(
            client.control.GetCluster(pb.GetClusterRequest(), timeout=WRITE_TIMEOUT_SECONDS)
        )
    trust = ssl.create_default_context(cadata=got.cluster.tls_info.trust_root)
    show.command(["curl", "--cacert", "ca.pem", "--connect-to", f"::{node.address}:", f"https://{ROUTE}/"])
    async with aiohttp.ClientSession(headers={"Host": ROUTE}) as session:
        async with session.get(f"https://{node.address}/", ssl=trust, server_hostname=ROUTE) as response:
            page = await response.text()
    show.output(page)
    show.holds(f"{ROUTE} answers, with a certificate from the swarm's root (swarm ca)", "version 1" in page)


class Scenario:
    def __init__(self, show: Show, lab: Lab, dir_flags: list[str]) -> None:
        self._show = show
        self._lab = lab
        self._dir_flags = dir_flags
        self._names = [node.name for node in lab.layout.nodes]
        urls = [self._service_url(name) for name in self._names]
        self._load = LoadGenerator(urls, rate=REQUESTS_PER_SECOND, keep_alive=True)

    async def play(self) -> None:
        """Runs the chapters: create, scale and update a service, then kill nodes and a replica under load."""
        await self._run_swarmlet("node", "ls")
        await self._create_service()
        self._load.start()
        try:
            await self._scale_service()
            await self._update()
            await self._kill_leader()
            await self._lose_majority(await self._kill_worker())
            await self._summarize()
        finally:
            await self._load.stop()

    async def _create_service(self) -> None:
        self._show.chapter("A service with three replicas, published on every node")
        image_and_command = await asyncio.to_thread(
            example.prepare, self._lab.layout.runtime, self._lab.layout.directory
        )
        if self._lab.layout.runtime == "docker":
            # The image was made here: no registry has it.
            image_and_command.insert(0, "--no-resolve-image")
        ports = f"{example.PUBLISHED_PORT}:{example.TARGET_PORT}"
        began = monotonic()
        running = asyncio.create_task(self._await_replicas(3))
        await self._run_swarmlet(
            *("service", "create", "--name", SERVICE, "--replicas", "3", "--publish", ports),
            *("--env", "VERSION=1", "--restart-delay", "0s", "--update-parallelism", "2"),
            *("--update-monitor", "1s", "--stop-grace-period", "2s", *image_and_command),
        )
        self._show.time("three replicas running", await running - began)
        await self._run_swarmlet("service", "ps", SERVICE)
        for name in self._names:
            await self._curl(name, "version 1")

    async def _scale_service(self) -> None:
        self._show.chapter(
            f"Scale to six; from here on {REQUESTS_PER_SECOND} requests a second, on kept connections"
        )
        began = monotonic()
        running = asyncio.create_task(self._await_replicas(6))
        await self._run_swarmlet("service", "scale", f"{SERVICE}=6")
        self._show.time("scaled from 3 to 6", await running - began)

    async def _update(self) -> None:
        """Runs a rolling update under load, and checks that no request fails."""
        self._show.chapter(
            f"Rolling update under that load: version 2 needs {example.SLOW_START_SECONDS} s to listen, "
            "and has no health check"
        )
        sent, failed, began = self._load.outcome.total, self._load.outcome.failed, monotonic()
        slow_start = f"START_SECONDS={example.SLOW_START_SECONDS}"
        await self._run_swarmlet(
            "service", "update", "--env-add", "VERSION=2", "--env-add", slow_start, SERVICE
        )
        await self._wait_until(self._is_updated, "the end of the update")
        self._show.time("rolling update of 6 slow starters, two at a time", monotonic() - began)
        sent, failed = self._load.outcome.total - sent, self._load.outcome.failed - failed
        self._show.figure("requests during the update / failed", f"{sent} / {failed}")
        self._show.holds(
            f"{sent} requests during the update, {failed} failed", failed == 0, self._load.outcome.reasons()
        )
        await self._curl(self._names[0], "version 2")

    async def _kill_leader(self) -> None:
        """Kills the leader, measures the failover, and starts the node again."""
        leader = await self._lab.leader()
        self._show.chapter(f"Power failure of the leader, {leader}: its daemon and its tasks die at once")
        self._load.leave(self._service_url(leader))
        survivors = [name for name in self._names if name != leader]
        killing = asyncio.create_task(self._kill_node(leader))
        died = await self._exit_time(leader)
        write = await self._first_write(survivors, died)
        await killing
        self._show.time("leader killed: next write accepted", write)
        self._show.holds(
            f"the cluster accepts writes again after {write:.2f} s", write <= 2.5, "more than 2.5 s"
        )
        await self._await_recovery(leader, died, "leader killed")
        await self._run_swarmlet("lab", "start", leader, *self._dir_flags)
        await self._lab.wait_ready([leader])
        self._load.enter(self._service_url(leader))

    async def _kill_worker(self) -> str:
        """Kills the follower with the most tasks, measures their replacement, and returns its name."""
        leader = await self._lab.leader()
        loads = {name: await self._count_tasks_on(name) for name in self._names if name != leader}
        victim = max(loads, key=lambda name: loads[name])
        self._show.chapter(f"Power failure of {victim}, which runs {loads[victim]} of the tasks")
        self._load.leave(self._service_url(victim))
        killing = asyncio.create_task(self._kill_node(victim))
        died = await self._exit_time(victim)
        await killing
        await self._await_recovery(victim, died, "node killed")
        return victim

    async def _lose_majority(self, dead: str) -> None:
        """Kills a second manager beside `dead`, and crashes a replica on the last."""
        chapter = LostMajority(self._show, self._lab, self._dir_flags, SERVICE, REQUESTS_PER_SECOND)
        second, survivor = await chapter.choose_nodes(dead)
        self._load.leave(self._service_url(second))
        await chapter.play(second, survivor, self._service_url(survivor), self._crash)

    async def _crash(self, task: pb.Task) -> None:
        """Kills the task's program, and waits for its end."""
        container = task.status.container_status
        if self._lab.layout.runtime == "docker":
            self._show.command(["docker", "kill", container.container_id[:12]])
            await asyncio.to_thread(containers.kill_one, container.container_id)
        else:
            self._show.command(["kill", "-9", str(container.pid)])
            processes.send([container.pid], signal.SIGKILL)
            await processes.gone(container.pid)

    async def _summarize(self) -> None:
        """Shows the final state, stops the load, and checks the share of requests that succeeded."""
        self._show.chapter("What survived")
        await self._run_swarmlet("service", "ls")
        await self._run_swarmlet("lab", "status", *self._dir_flags)
        outcome = await self._load.stop()
        answered = outcome.ok / max(1, outcome.total)
        self._show.figure("requests in all / failed", f"{outcome.total} / {outcome.failed}")
        self._show.figure(
            "latency p50 / p99", f"{outcome.latency(0.5) * 1e3:.0f} / {outcome.latency(0.99) * 1e3:.0f} ms"
        )
        self._show.holds(
            f"{outcome.ok} of {outcome.total} requests were answered through all these failures",
            answered >= 0.98,
            outcome.reasons(),
        )
        if outcome.failed:
            self._show.report(f"the others were with the nodes when they died: {outcome.reasons()}")

    async def _kill_node(self, name: str) -> None:
        await self._run_swarmlet("lab", "kill", name, *self._dir_flags)

    async def _exit_time(self, name: str) -> float:
        """The monotonic time when the node's daemon died: the command takes time before and after that."""
        for pid in self._lab.daemon_pids(name):
            await processes.gone(pid)
        return monotonic()

    async def _await_recovery(self, dead: str, began: float, event: str) -> None:
        """Waits until a dead node is Down and its tasks run elsewhere, and reports both durations."""
        await self._lab.wait_state(dead, pb.NODE_STATE_DOWN, timeout=CONVERGE_TIMEOUT_SECONDS)
        down = monotonic() - began
        back = await self._await_replicas(6, without=dead) - began
        self._show.time(f"{event}: seen as Down", down)
        self._show.time(f"{event}: all replicas running elsewhere", back)
        self._show.holds(
            f"{dead} is Down after {down:.1f} s, 6 of 6 tasks run elsewhere after {back:.1f} s", True
        )

    async def _curl(self, name: str, expected: str) -> None:
        """Shows a curl command, but makes the request in Python: not every machine has curl."""
        self._show.command(["curl", self._service_url(name)])
        outcome = await fetch(self._service_url(name))
        output = "\n".join(outcome.bodies)
        self._show.output(output)
        self._show.holds(f"{name} answers for the service: {expected}", expected in output, outcome.reasons())

    def _service_url(self, name: str) -> str:
        return f"http://{self._lab.layout.node(name).address}:{example.PUBLISHED_PORT}/"

    async def _run_swarmlet(self, *words: str) -> None:
        await run_swarmlet(self._show, self._lab, *words)

    async def _connect_to_leader(self) -> NodeClient:
        return self._lab.connect(await self._lab.leader())

    async def _tasks(self) -> list[pb.Task]:
        async with await self._connect_to_leader() as client:
            return await client.tasks(timeout=2.0, service=SERVICE)

    async def _count_tasks_on(self, name: str) -> int:
        node_id = self._lab.layout.node(name).node_id
        return sum(is_running(task) and task.node_id == node_id for task in await self._tasks())

    async def _await_replicas(self, count: int, without: str = "") -> float:
        """Waits until `count` tasks run, none of them on `without`; returns the monotonic time."""
        dead = self._lab.layout.node(without).node_id if without else ""

        async def has_enough_tasks() -> bool:
            tasks = await self._tasks()
            return sum(is_running(task) and task.node_id != dead for task in tasks) >= count

        await self._wait_until(has_enough_tasks, f"{count} running tasks")
        return monotonic()

    async def _is_updated(self) -> bool:
        async with await self._connect_to_leader() as client:
            (service,) = [
                candidate
                for candidate in await client.services(timeout=2.0)
                if candidate.spec.name == SERVICE
            ]
        return service.update_status.state == pb.UPDATE_STATE_COMPLETED

    async def _wait_until(self, condition: Callable[[], Awaitable[bool]], what: str) -> None:
        try:
            async with asyncio.timeout(CONVERGE_TIMEOUT_SECONDS):
                while True:
                    # No leader for the moment, or one that has just died: ask again.
                    with contextlib.suppress(SwarmletError):
                        if await condition():
                            return
                    await asyncio.sleep(_POLL_SECONDS)
        except TimeoutError:
            raise FailedPrecondition(f"waited {CONVERGE_TIMEOUT_SECONDS:.0f} s for {what}") from None

    async def _first_write(self, survivors: list[str], began: float) -> float:
        """Seconds from `began` until one of `survivors` accepts a change of the service."""

        async def write(name: str) -> None:
            async with self._lab.connect(name) as client:
                while True:
                    with contextlib.suppress(SwarmletError):
                        got = await result_or_raise(
                            client.control.GetService(pb.GetServiceRequest(reference=SERVICE), timeout=1.0)
                        )
                        service = got.service
                        service.spec.labels["touched-by"] = name
                        change = pb.UpdateServiceRequest(
                            operation_id=f"demo-{name}-{monotonic()}",
                            service_id=service.id,
                            version=service.version.index,
                            spec=service.spec,
                        )
                        await result_or_raise(
                            client.control.UpdateService(change, timeout=WRITE_TIMEOUT_SECONDS)
                        )
                        return
                    await asyncio.sleep(0.01)

        writers = [asyncio.create_task(write(name)) for name in survivors]
        done, late = await asyncio.wait(
            writers, timeout=WRITE_TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED
        )
        took = monotonic() - began
        await cancel(*late)
        if not done:
            raise FailedPrecondition(f"no write was accepted within {WRITE_TIMEOUT_SECONDS:.0f} s")
        return took
