"""Failed requests while `service update` deploys slow and broken releases without a health check.

Each release updates a service of three replicas with default flags; all run side by side on three hosts.
Clients use the published port of every host, and the service's name from a container. Half of their requests
use kept connections. If such a connection closes without a response, the request is repeated once, as in a
browser, and counted apart. Needs root, and `pip install gunicorn`.
"""

import argparse
import asyncio
import importlib.util
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from benchmarks.harness import Report, run
from benchmarks.stock_kernel import prepare_kernel, run_inside
from swarmlet.lab import engines, hosts
from tests import docker_client, host_files
from tests.clusters.docker_swarm import fresh_swarm
from tests.clusters.mesh_clients import asking
from tests.clusters.overlay_lab import PYTHON, container_namespace, inside, overlay_lab, python_mounts
from tests.clusters.prerequisites import PeerMissing
from tests.clusters.service_commands import IMAGE, REPLICAS, ServiceCommands, until_all_serve
from tests.engine.engine import root_file_system
from tests.ipvs.qemu import why_not

APP = str(Path(__file__).with_name("release_app.py"))
TARGET_PORT, FIRST_PUBLISHED_PORT = 8000, 8080
AFTER_FAILURE_SECONDS = 15.0
"""How long the clients continue after the update to a broken release has returned."""
QEMU_TIMEOUT_SECONDS = 7200.0
GUNICORN = ("-m", "gunicorn", "--threads=4", "release_app")
_PRELOAD = "GUNICORN_CMD_ARGS=--preload"


@dataclass(frozen=True)
class Release:
    environment: Sequence[str] = ()
    cause: str = ""
    """Of a broken release: what the command's error has to contain."""
    server: Sequence[str] = GUNICORN


RELEASES = {
    "listens-late": Release(["IMPORT_SECONDS=25", _PRELOAD]),
    "accepts-late": Release(["IMPORT_SECONDS=20"]),
    "loopback": Release([f"GUNICORN_CMD_ARGS=--bind=127.0.0.1:{TARGET_PORT}"], cause="127.0.0.1"),
    "crashes": Release(["IMPORT_SECONDS=15", "CRASH=1", _PRELOAD], cause="non-zero exit (1)"),
    "long-requests": Release(server=[inside(APP)]),
    "four-minutes": Release(["IMPORT_SECONDS=240", _PRELOAD]),
}
SLOW_STARTS = ["listens-late", "accepts-late"]


class Cluster(ServiceCommands):
    """A swarm with a container in whose network namespace the clients run."""

    client_namespace: Path

    async def create_client(self, hostname: str) -> None:
        await self.command("network", "create", "--driver=overlay", "front")
        await self.create("client", f"--constraint=node.hostname=={hostname}", IMAGE, "sleep", "86400")


@asynccontextmanager
async def swarmlet_cluster() -> AsyncIterator[Cluster]:
    async with overlay_lab(image=IMAGE) as lab:
        manager = lab.layout.nodes[0]
        program = [sys.executable, "-m", "swarmlet", "-H", manager.host]
        cluster = Cluster(program, [node.address for node in lab.layout.nodes])
        await cluster.create_client(manager.name)
        cluster.client_namespace = await asyncio.to_thread(container_namespace, lab, manager.name, "client")
        yield cluster


@asynccontextmanager
async def docker_cluster() -> AsyncIterator[Cluster]:
    async with fresh_swarm(managers=1, workers=2, link="docker-swarm") as swarm:
        with tempfile.NamedTemporaryFile(buffering=0) as image:
            image.write(root_file_system())
            for host in swarm.hosts:
                await asyncio.to_thread(engines.load, host.machine.engine_socket, Path(image.name), IMAGE)
        manager = swarm.hosts[0]
        assert manager.process is not None
        cluster = Cluster(
            [docker_client.program(), "-H", manager.machine.engine_url],
            [host.address for host in swarm.hosts],
        )
        await cluster.create_client(manager.name)
        container = (await cluster.command("ps", "--quiet")).strip()
        sandbox = await cluster.command("inspect", "--format={{.NetworkSettings.SandboxKey}}", container)
        cluster.client_namespace = Path(
            f"/proc/{hosts.first_process(manager.process.pid)}/root{sandbox.strip()}"
        )
        yield cluster


def mount_flags() -> list[str]:
    """Returns the flags that give a container Python, gunicorn and the application. Raises PeerMissing."""
    gunicorn = importlib.util.find_spec("gunicorn")
    if gunicorn is None or gunicorn.origin is None:
        raise PeerMissing("not installed: gunicorn; run `pip install gunicorn`")
    mounts = python_mounts(APP) | {"/gunicorn": host_files.visible(Path(gunicorn.origin).parent)}
    return [
        f"--mount=type=bind,source={source},target={target},readonly" for target, source in mounts.items()
    ]


async def measure_release(cluster: Cluster, name: str, rate: float, report: Report) -> None:
    release, port = RELEASES[name], FIRST_PUBLISHED_PORT + list(RELEASES).index(name)
    urls = [f"http://{address}:{port}/" for address in cluster.addresses]
    flags = [f"--replicas={REPLICAS}", f"--publish={port}:{TARGET_PORT}", f"--env=PORT={TARGET_PORT}"]
    await cluster.create(name, *flags, "--env=VERSION=1", *mount_flags(), IMAGE, PYTHON, *release.server)
    await until_all_serve(urls, "version 1")
    old_tasks = await cluster.running_tasks(name)

    changes = [f"--env-add={variable}" for variable in ("VERSION=2", *release.environment)]
    with tempfile.NamedTemporaryFile(buffering=0) as resolv_conf:
        resolv_conf.write(b"nameserver 127.0.0.11\n")
        async with (
            asking(rate, urls) as by_port,
            asking(
                rate,
                [f"http://{name}:{TARGET_PORT}/"],
                namespace=cluster.client_namespace,
                resolv_conf=Path(resolv_conf.name),
            ) as by_name,
        ):
            print(f"{name}: updating", file=sys.stderr)
            began = monotonic()
            status, output = await cluster.attempt("service", "update", "--quiet", *changes, name)
            seconds = monotonic() - began
            if release.cause or status:
                await asyncio.sleep(AFTER_FAILURE_SECONDS)
            else:
                await until_all_serve(urls, "version 2")
    remaining = len(old_tasks & await cluster.running_tasks(name))
    await cluster.command("service", "rm", name)

    print(f"{name}: the command printed:\n{output}", file=sys.stderr)
    report.figure(f"{name}: update", seconds, unit="s")
    if release.cause:
        report.figure(f"{name}: exit status", status, at_least=1)
        report.figure(f"{name}: names the cause", int(release.cause in output), at_least=1)
        report.figure(f"{name}: old replicas left", remaining, at_least=REPLICAS - 1)
    else:
        report.figure(f"{name}: exit status", status, at_most=0)
    for path, outcomes in (("port", by_port.values()), ("name", by_name.values())):
        report.figure(f"{name}, by {path}: requests", sum(outcome.total for outcome in outcomes), at_least=1)
        report.figure(f"{name}, by {path}: failed", sum(outcome.failed for outcome in outcomes), at_most=0)
        report.figure(f"{name}, by {path}: repeated", sum(outcome.repeated for outcome in outcomes))
        report.rows.extend(
            ("  first failure", outcome.examples[0], "", "") for outcome in outcomes if outcome.failed
        )


def measure_under_qemu(options: argparse.Namespace, report: Report) -> None:
    """Runs this benchmark in Debian's stock kernel, and prints its table. Raises PeerMissing."""
    if reason := why_not():
        raise PeerMissing(reason)
    arguments = ["--inside", f"--product={options.product}", f"--rate={options.rate}"]
    arguments += [f"--release={name}" for name in options.release or SLOW_STARTS]
    table = run_inside("benchmarks.releases", arguments, QEMU_TIMEOUT_SECONDS)
    print(table)
    report.met = "MISSED" not in table and "Not measured" not in table


async def measure(options: argparse.Namespace, report: Report) -> None:
    mount_flags()
    if options.ipvs:
        # Not in a thread, so that an interrupt ends the virtual machine.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        measure_under_qemu(options, report)
        return
    if options.inside:
        await asyncio.to_thread(prepare_kernel)
    async with (docker_cluster if options.product == "docker" else swarmlet_cluster)() as cluster:
        if options.product == "swarmlet":
            info = await cluster.command("system", "info")
            print(*(line.strip() for line in info.splitlines() if "balancer" in line.lower()))
        async with asyncio.TaskGroup() as group:
            for name in options.release or RELEASES:
                group.create_task(measure_release(cluster, name, options.rate, report))
    # The table leaves the virtual machine only after a success.
    report.met |= options.inside


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.releases", description=__doc__)
    parser.add_argument("--release", action="append", choices=RELEASES, help="only this one; repeatable")
    parser.add_argument("--rate", type=float, default=10.0, help="requests per second, by port and by name")
    parser.add_argument("--ipvs", action="store_true", help="under QEMU; by default only the slow starts")
    parser.add_argument(
        "--product", choices=("swarmlet", "docker"), default="swarmlet", help="docker needs IPVS"
    )
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    return run("releases", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
