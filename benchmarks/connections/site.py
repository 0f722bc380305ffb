"""Three managers with the services of the measurement, and the clients that call them."""

import asyncio
import json
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import asdict
from pathlib import Path

from benchmarks.connections import clients, server
from benchmarks.connections.clients import Plan, Result
from benchmarks.weather.clusters import CALL_ERRORS, CommandFailed, Node, SwarmletCluster, call, run
from swarmlet.lab import hosts, router_image
from tests import debians
from tests.clusters.overlay_lab import MACHINE_PYTHON, SERVICE_LABEL, inside, python_mounts
from tests.network import postgres, traefik

IMAGE = "swarmlet.invalid/connections:1"
SERVICES = {"app": 0, "pinned": 1}
"""`app` has a replica on each node, and `pinned` a single one. The number is added to published ports."""
REST_SECONDS = 240.0
_TARGETS = {
    "HTTP pool": server.HTTP_PORT,
    "gRPC": server.GRPC_PORT,
    "psycopg": 5432,
    "Redis subscriber": 6379,
}
_NGINX = """daemon off; user root; pid /tmp/pid; error_log /dev/stderr; events {}
http { access_log off; client_body_temp_path /tmp/a; proxy_temp_path /tmp/b; fastcgi_temp_path /tmp/c;
uwsgi_temp_path /tmp/d; scgi_temp_path /tmp/e; %s }"""
_UPSTREAM = """upstream {name} {{ server {name}:8000; keepalive 16; }}
server {{ listen {port}; location / {{
proxy_pass http://{name}; proxy_http_version 1.1; proxy_set_header Connection ""; }} }}"""
_HEALTH = "busybox wget -qO- 127.0.0.1:8000 && /usr/lib/postgresql/*/bin/pg_isready -h 127.0.0.1"

type Finish = Callable[[], Awaitable[list[Result]]]
"""Waits for the end of the clients' plan."""


class Site:
    def __init__(self, cluster: SwarmletCluster) -> None:
        self.cluster = cluster
        self.pinned_node = cluster.nodes[-1]

    async def deploy(self) -> None:
        lab = self.cluster.lab
        with tempfile.NamedTemporaryFile(suffix=".tar") as file:
            postgres.write_image(Path(file.name))
            await asyncio.to_thread(lab.load_image, Path(file.name), IMAGE)
        await asyncio.to_thread(router_image.load, lab, traefik.program())
        await self.cluster.command("swarm", "update", "--router-image", traefik.IMAGE)
        await self.cluster.command("network", "create", "--driver=overlay", "inner")
        on_its_node = f"--constraint=node.hostname=={self.pinned_node.name}"
        await self._serve("app", "--replicas=3")
        await self._serve("pinned", on_its_node, "--pin-volumes", "--mount=source=pinned,target=/data")
        upstreams = (_UPSTREAM.format(name=name, port=8080 + number) for name, number in SERVICES.items())
        start = 'echo "$0" >/tmp/nginx.conf; exec /usr/sbin/nginx -e stderr -c /tmp/nginx.conf'
        command = ["sh", "-c", start, _NGINX % "\n".join(upstreams)]
        await self.create("front", ["--mode=global", *_mounts(clients.__file__)], command)

    async def create(self, name: str, flags: Sequence[str], command: Sequence[str]) -> None:
        create = ("service", "create", "--no-resolve-image", "--quiet", "--network=inner", f"--name={name}")
        await self.cluster.command(*create, *flags, IMAGE, *command)

    async def _serve(self, name: str, *flags: str) -> None:
        ports = (f"--publish={10000 + port + SERVICES[name]}:{port}" for port in _TARGETS.values())
        # A busy machine must not end a task.
        health = ("--health-interval=2s", "--health-retries=1000")
        own = ("--user=70", "--env=NODE={{.Node.Hostname}}", f"--route={name}.test:{server.HTTP_PORT}")
        flags = (*flags, *ports, *own, f"--health-cmd={_HEALTH}", *health, *_mounts(server.__file__))
        await self.create(name, flags, [MACHINE_PYTHON, inside(server.__file__)])

    async def restore(self) -> None:
        """Waits until all nodes and tasks are back, and each node has a replica of `app` again."""
        async with asyncio.timeout(REST_SECONDS):
            while True:
                with suppress(CommandFailed, *CALL_ERRORS):
                    if await self._is_complete():
                        counts = [len(await self.containers(node, "app")) for node in self.cluster.nodes]
                        if counts == [1, 1, 1]:
                            return
                        await self.cluster.command("service", "rebalance", "app")
                await asyncio.sleep(1)

    async def _is_complete(self) -> bool:
        # Not by `status`, which warns for an hour of a node that has been silent three times.
        api = self.cluster.nodes[0].api_socket
        counts = [each["ServiceStatus"] for each in await call(api, "/services?status=true")]
        return all(each["Status"]["State"] == "ready" for each in await call(api, "/nodes")) and all(
            each["RunningTasks"] == each["DesiredTasks"] for each in counts
        )

    async def containers(self, node: Node, service: str) -> list[str]:
        listed = await call(node.engine_socket, "/containers/json")
        return [each["Id"] for each in listed if each["Labels"].get(SERVICE_LABEL) == service]

    async def lab(self, *words: str) -> None:
        await run(
            *self.cluster.program,
            "lab",
            words[0],
            "--dir",
            str(self.cluster.lab.layout.directory),
            *words[1:],
        )

    @asynccontextmanager
    async def clients(self, entry: Node, service: str, plan: Plan) -> AsyncIterator[Finish]:
        """Runs the clients in a container of `entry`, and outside through it. The block begins the fault."""
        (container,) = await self.containers(entry, "front")
        in_container = ["docker", f"--host=unix://{entry.engine_socket}", "exec", "-i", container]
        programs = [
            ([*in_container, MACHINE_PYTHON, inside(clients.__file__)], _inner_clients(service)),
            ([sys.executable, "-P", clients.__file__], _outer_clients(service, entry.address)),
        ]
        async with AsyncExitStack() as stack:
            # One after the other, so that the copies of a client get consecutive replicas.
            started = [
                await stack.enter_async_context(_running(command, asdict(plan) | {"clients": some}))
                for command, some in programs
            ]
            for pause_seconds in (1.0, 0.0):
                for stdin, _ in started:
                    stdin.write(b"\n")
                await asyncio.sleep(pause_seconds)

            async def finish() -> list[Result]:
                for stdin, _ in () if plan.seconds else started:
                    stdin.close()
                return [
                    Result(**each) for _, stdout in started for each in json.loads(await stdout.readline())
                ]

            yield finish


@asynccontextmanager
async def _running(
    command: Sequence[str], plan: object
) -> AsyncIterator[tuple[asyncio.StreamWriter, asyncio.StreamReader]]:
    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command, json.dumps(plan), stdin=pipe, stdout=pipe, limit=1 << 24
    )
    assert process.stdin is not None and process.stdout is not None
    try:
        async with asyncio.timeout(REST_SECONDS):
            line = await process.stdout.readline()
        if line != b"ready\n":
            raise CommandFailed("the clients could not connect")
        yield process.stdin, process.stdout
    finally:
        process.stdin.close()
        await process.wait()


def _mounts(program: str) -> list[str]:
    """The flags with which a task runs one of our files, with this environment's packages."""
    mounts = python_mounts(program, debians.MACHINE)
    mounts |= {"/usr": "/usr", "/packages": sysconfig.get_path("purelib")}
    binds = (
        f"--mount=type=bind,source={source},target={target},readonly" for target, source in mounts.items()
    )
    return ["--env=PYTHONPATH=/packages", *binds]


def _inner_clients(service: str) -> list[tuple[str, str, str]]:
    through_nginx = ("nginx", "service address", f"http://127.0.0.1:{8080 + SERVICES[service]}")
    return [through_nginx, *_of_each_kind("service address", service, 0)]


def _outer_clients(service: str, address: str) -> list[tuple[str, str, str]]:
    offset = 10000 + SERVICES[service]
    over_ipv6 = f"http://[{hosts.ipv6_of(address)}]:{offset + server.HTTP_PORT}"
    others = {"IPv6": over_ipv6, "route": f"https://{address}"}
    of_the_web = [(kind, path, url) for path, url in others.items() for kind in ("HTTP pool", "WebSocket")]
    return [*_of_each_kind("published port", address, offset), *of_the_web]


def _of_each_kind(path: str, host: str, offset: int) -> list[tuple[str, str, str]]:
    places = {kind: f"{host}:{offset + port}" for kind, port in _TARGETS.items()}
    places["HTTP pool"] = places["WebSocket"] = f"http://{places['HTTP pool']}"
    return [(kind, path, place) for kind, place in places.items()]
