"""The two sides: a server with Docker Compose, and a swarm of three hosts. All are hosts of one lab."""

import io
import os
import shutil
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import docker
import docker.errors

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.lab import cluster
from tests import cli_runner, debians, docker_client, host_files, lab_logs
from tests.e2e.labs import Commands
from tests.engine.engine import REGISTRY, root_file_system
from tests.released.sources import ROOT, restart_daemon
from tests.twin.project import FILLED

IMAGE = f"{REGISTRY}/twin"
NODES, SERVER = ("manager1", "worker1", "worker2"), "worker3"
HOST_FOLDER = "/srv"
"""Absolute paths lie below it. Swarmlet would not take one below /tmp for data."""
TIMEOUT_SECONDS = 240
FILLED_FOLDERS = ("conf", "data", "data/exports", "dist", "logs", "uploads")
_PREPARE_ROOT = (
    "import pathlib, sys; from swarmlet.lab import rootfs; "
    # Until 0.12, hosts used their root's Python.
    "rootfs.prepare(pathlib.Path(sys.argv[1])) if hasattr(rootfs, 'PYTHON_MIN') else rootfs.prepare()"
)
_UNHEALTHY = 'HEALTHCHECK --interval=200ms --retries=1 CMD ["false"]'

type Done = subprocess.CompletedProcess[str]


class Engines:
    """Looks at one side through its engines and its hosts' `/proc`, and so in the same way at both."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.clients = [docker.APIClient(url, version="auto", timeout=TIMEOUT_SECONDS) for url in urls]
        self._processes = dict(zip(self.clients, map(_processes_of, urls), strict=True))

    def containers(self, play: str) -> list[tuple[docker.APIClient, dict]]:
        """The running containers of a play's services, without migrations and one-off commands."""
        return [
            (client, container)
            for client in self.clients
            for container in client.containers(filters={"label": f"twin.play={play}"})
            if "twin serve" in container["Command"]
        ]

    def view(self, play: str) -> dict[tuple[str, str], str]:
        replicas = defaultdict(list)
        for client, container in self.containers(play):
            # A container that has ended since the listing counts as missing.
            with suppress(docker.errors.NotFound, FileNotFoundError, ProcessLookupError):
                process = self._processes[client] / str(client.inspect_container(container)["State"]["Pid"])
                seen = parse(_look(process, play))
                replicas[container["Labels"]["twin.service"]].append(seen)
        view = {}
        for service, seen in replicas.items():
            view[service, "replicas"] = str(len(seen))
            for subject in set().union(*seen):
                view[service, subject] = " and ".join(sorted({each.get(subject, "missing") for each in seen}))
        return view

    def stops(self, play: str, since: float, until: float) -> dict[tuple[str, str], int]:
        """When each service first got a signal ("kill"), and when it last ended ("die")."""
        filters = {"label": f"twin.play={play}", "event": ["kill", "die"]}
        events = []
        for client in self.clients:
            with closing(client.events(f"{since:.6f}", f"{until:.6f}", filters, decode=True)) as stream:
                events += stream
        times: dict[tuple[str, str], int] = {}
        for event in events:
            key = event["Actor"]["Attributes"]["twin.service"], event["Action"]
            choose = min if event["Action"] == "kill" else max
            times[key] = choose(times.get(key, event["timeNano"]), event["timeNano"])
        return times


def parse(output: str) -> dict[str, str]:
    """What `twin look` printed, by subject."""
    seen = {}
    for line in output.splitlines():
        if line.startswith(("T_", "./", "/etc/image:")):
            subject, _, value = line.partition("=" if line.startswith("T_") else ":")
            seen[subject] = value.removeprefix("T_FILE=").removeprefix("# ")
    return seen


class Sites:
    def __init__(self, directory: Path, source: Path) -> None:
        self.directory = directory
        self.lab = Commands(directory / "lab")
        self.client = source
        """The version of the commands. At first it is that of the daemons."""
        self._filled: set[str] = set()
        self._importing = threading.Lock()
        self._environment = {
            **docker_client.install(directory, self._engine(NODES[0])),
            "PATH": f"{directory / 'bin'}:{os.environ['PATH']}",
            "HOME": str(directory / "home"),
            "SWARMLET_LAB_DIR": str(self.lab.directory),
            "SWARMLET_HOST": f"unix://{self.lab.directory / NODES[0] / 'swarmlet.sock'}",
            # Compose does not accept the version of conda-forge's buildx.
            "DOCKER_BUILDKIT": "0",
        }

    def start(self) -> None:
        if (root := debians.root()) and self.client != ROOT:
            # Another version may install packages for its hosts, and pip needs this user's settings.
            command = [sys.executable, "-c", _PREPARE_ROOT, root]
            environment = os.environ | {"PYTHONPATH": str(self.client)}
            subprocess.run(command, cwd=self.directory, env=environment, check=True)
        size = ("--managers", "1", "--workers", "3")
        self._must("lab", "up", "--hosts", *debians.lab_options(), "--runtime", "docker", *size)
        self._must("--host", f"unix://{self.lab.directory / SERVER / 'swarmlet.sock'}", "swarm", "leave")
        self._must("node", "rm", "--force", SERVER)
        self.swarm, self.server = Engines([*map(self._engine, NODES)]), Engines([self._engine(SERVER)])
        for node in (*NODES, SERVER):
            # The hosts may share this machine's disk, but an absolute path must be each one's own.
            own = self.directory / f"host-{node}"
            own.mkdir()
            self._must("lab", "exec", node, "--", "mount", "--bind", str(own), HOST_FOLDER)
        for tag in ("1", "2", "unhealthy"):
            self._load(tag, _image(tag), [_UNHEALTHY] if tag == "unhealthy" else None)

    def upgrade(self) -> None:
        """Restarts the daemons with this checkout's version."""
        # The hosts' own package is that of the version which made them.
        source = Path(host_files.visible(ROOT / "swarmlet")).parent
        for node in NODES:
            restart_daemon(self.lab, node, source)

        def is_upgraded() -> bool:
            nodes, swarm = (
                self.lab.nodes(NODES[0]),
                self._control().GetCluster(pb.GetClusterRequest()).cluster,
            )
            levels = {swarm.feature_level, *(node.description.feature_level for node in nodes)}
            return levels == {FEATURE_LEVEL} and all(
                node.status.state == pb.NODE_STATE_READY for node in nodes
            )

        self.lab.until(is_upgraded, "all nodes are new", timeout=TIMEOUT_SECONDS)

    def load_filled_image(self, play: str) -> None:
        """Its tag is the play's name, since the mounts' targets have that."""
        if play not in self._filled:
            self._filled.add(play)
            self._load(play, _image(FILLED, [f"{play}/{folder}/default.image" for folder in FILLED_FOLDERS]))

    def swarmlet(self, words: Sequence[str], folder: Path) -> Done:
        environment = self._environment | {"PYTHONPATH": str(self.client)}
        if self.client == ROOT:
            return cli_runner.run(words, environment=environment, cwd=folder, timeout=TIMEOUT_SECONDS)
        return _run([sys.executable, "-m", "swarmlet", *words], folder, environment)

    def compose(self, words: Sequence[str], folder: Path) -> Done:
        """Runs Docker Compose on the server. Docker's client would start it twice."""
        environment = self._environment | {"DOCKER_HOST": self._engine(SERVER)}
        return _run([str(docker_client.PROGRAMS / "docker-compose"), *words], folder, environment)

    def import_project(self, folder: Path) -> Done:
        # Imports from one server share a temporary image, which each removes when it ends.
        with self._importing:
            return self.swarmlet(["compose", "import", self._engine(SERVER)], folder)

    def create_volume(self, name: str, *, is_for_swarm: bool) -> None:
        """Makes a volume with one file on the server, and also on one node, as a user does by hand."""
        for client in (self.server.clients[0], *self.swarm.clients[-1:] * is_for_swarm):
            Path(client.create_volume(name)["Mountpoint"], "first.out").write_text("task-0\n")
        if is_for_swarm:
            self.lab.until(lambda: self._volumes(name), f"the swarm knows of {name}", timeout=TIMEOUT_SECONDS)

    def state(self, play: str) -> list[object]:
        """What a command that refuses must leave as it is, beside the files that services see."""
        control = self._control()
        objects = [
            *control.ListServices(pb.ListServicesRequest()).services,
            *control.ListConfigs(pb.ListConfigsRequest()).configs,
            *control.ListNetworks(pb.ListNetworksRequest()).networks,
        ]
        specs = {each.id: each.spec for each in objects if each.spec.name.startswith(play)}
        return [specs, {container["Id"] for _, container in self.swarm.containers(play)}]

    def remove(self, play: str) -> None:
        """Ends a play's containers, and removes its networks. Its volumes go with the lab."""
        services = self._control().ListServices(pb.ListServicesRequest()).services
        names = (each.spec.name for each in services if each.spec.name.startswith(play))
        if stacks := {name.partition("_")[0] for name in names}:
            self.swarmlet(["stack", "rm", *stacks], self.directory)
        # Swarmlet takes imported data that no task has used for that of any new project with such a volume.
        for volume in self._control().ListVolumes(pb.ListVolumesRequest()).volumes:
            if volume.name.startswith(play) and volume.HasField("claim") and not volume.claim.uses:
                self.swarmlet(["volume", "release", volume.name], self.directory)
        (client,) = self.server.clients
        for container in client.containers(all=True, filters={"label": f"twin.play={play}"}):
            client.remove_container(container["Id"], force=True, v=True)
        for network in client.networks(names=[play]):
            client.remove_network(network["Id"])

    def _load(self, tag: str, archive: bytes, changes: list[str] | None = None) -> None:
        for client in (*self.swarm.clients, *self.server.clients):
            client.import_image_from_data(archive, repository=IMAGE, tag=tag, changes=changes)

    def _volumes(self, name: str) -> list[pb.Volume]:
        volumes = self._control().ListVolumes(pb.ListVolumesRequest()).volumes
        return [volume for volume in volumes if volume.name == name]

    def _control(self) -> ControlStub:
        return ControlStub(self.lab.channel(NODES[0]))

    def _engine(self, node: str) -> str:
        return f"unix://{self.lab.directory / node / 'docker.sock'}"

    def _must(self, *words: str) -> None:
        done = self.swarmlet(words, self.directory)
        assert done.returncode == 0, f"swarmlet {' '.join(words)}: {done.stdout}{done.stderr}"


@contextmanager
def running_sites(source: Path = ROOT) -> Iterator[Sites]:
    """Both sides, with the Swarmlet in `source`. Raises SwarmletError or EngineMissing without hosts."""
    directory = Path(tempfile.mkdtemp(prefix="twin-", dir="/tmp"))
    lab_logs.running.add(directory / "lab")
    try:
        sites = Sites(directory, source)
        sites.start()
        yield sites
    finally:
        lab_logs.running.discard(directory / "lab")
        if cluster.traces(directory / "lab"):
            cluster.down(directory / "lab")
        shutil.rmtree(directory, ignore_errors=True)


def _run(words: Sequence[str], folder: Path, environment: dict[str, str]) -> Done:
    return subprocess.run(
        words, cwd=folder, env=environment, input="", capture_output=True, text=True, timeout=TIMEOUT_SECONDS
    )


def _processes_of(engine_url: str) -> Path:
    """The `/proc` of the engine's host, which numbers its processes by itself."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(engine_url.removeprefix("unix://"))
        pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return Path(f"/proc/{pid}/root/proc")


def _look(process: Path, play: str) -> str:
    """What `twin look` would print beside this process, once that has started. Raises OSError if it ends."""
    root, deadline = process / "root", time.monotonic() + TIMEOUT_SECONDS
    while "ready" not in os.listdir(root / "dev/shm"):  # noqa: PTH208
        assert time.monotonic() < deadline, f"the program of {play} does not start"
        time.sleep(0.02)
    lines = (process / "environ").read_text().split("\0")
    for folder, folders, names in os.walk(root / play):
        folders[:] = (name for name in folders if name != ".git")
        for file in (Path(folder, name) for name in names if name not in (".git", ".swarmlet-files")):
            # Another container may remove it meanwhile.
            with suppress(FileNotFoundError):
                if not file.is_symlink() and (text := file.read_text(errors="replace")):
                    lines.append(f"./{file.relative_to(root / play)}:{text.splitlines()[0]}")
    # Last, since the walk says nothing if the process ends.
    return "\n".join([*lines, f"/etc/image:{(root / 'etc/image').read_text()}"])


def _image(tag: str, paths: Iterable[str] = ()) -> bytes:
    archive = io.BytesIO(root_file_system())
    files = {
        "bin/twin": Path(__file__).with_name("program.sh").read_bytes(),
        "etc/image": f"{tag}\n".encode(),
        **dict.fromkeys(paths, b"image-1\n"),
    }
    with tarfile.open(fileobj=archive, mode="a") as tar:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            tar.addfile(entry, io.BytesIO(data))
    return archive.getvalue()
