"""A private Docker Engine, and an image without a registry. For tests and benchmarks; needs root."""

import contextlib
import io
import json
import os
import shutil
import signal
import socket
import subprocess
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import docker
import docker.errors
import requests

DEFAULT_SOCKET = Path("/var/run/docker.sock")
_UNANSWERED = socket.socket()
_UNANSWERED.bind(("127.0.0.1", 0))
REGISTRY = f"127.0.0.1:{_UNANSWERED.getsockname()[1]}"
"""A reserved local port that refuses connections. Tags are always pulled, and must reach no real registry."""
IMAGE = f"{REGISTRY}/swarmlet-test:1"
REMAPPED_ROOT = 231072
_WITH_RANGES = 'mount --bind "$0" /etc/subuid && mount --bind "$0" /etc/subgid && exec "$@"'
_WITH_PROGRAMS = 'mount --bind -o ro "$0/usr" /usr && exec "$@"'
_START_TIMEOUT_SECONDS = 60
_STOP_TIMEOUT_SECONDS = 30
_APPLETS = (
    "sh",
    "sleep",
    "echo",
    "cat",
    "ls",
    "id",
    "env",
    "nc",
    "httpd",
    "touch",
    "stat",
    "hostname",
    "true",
    "false",
)

FREE_SUBNET = "10.214.77.0/24"
"""For a test's own network. An engine's bridge has a subnet of 10.213.0.0/16, by the id of its process."""


class EngineMissing(Exception):
    """An engine, or another program that a test needs, is unavailable. The message says why."""


class PrivateEngine:
    """dockerd with all of its state in one directory, and a bridge of its own."""

    def __init__(self, directory: Path, root: Path | None = None) -> None:
        """`directory` has a short path, as a socket's path has at most 107 characters.

        With the `root` of another Debian, the engine has that one's programs and the classic image store.
        Its bridge and subnet differ from those of the machine's programs, so that both can run at once.
        """
        number = os.getpid() + (128 if root else 0)
        self._launcher = ["unshare", "--mount", "sh", "-c", _WITH_PROGRAMS, str(root)] if root else []
        self.directory = directory
        self.url = f"unix://{directory / 'docker.sock'}"
        self._bridge = f"swl{'root' if root else 'test'}{number % 100_000}"
        self._subnet = f"10.213.{number % 256}.1/24"
        self._cgroup_parent = self._bridge
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *, live_restore: bool = False, remaps_users: bool = False) -> None:
        """Starts dockerd and waits until it responds. Raises EngineMissing with the end of its log otherwise.

        With `live_restore` it adopts running containers instead of ending them. With `remaps_users` a
        container's root is `REMAPPED_ROOT` on the host, and the engine has a separate image store.
        """
        _ip("link", "add", self._bridge, "type", "bridge", may_fail=True)
        _ip("addr", "replace", self._subnet, "dev", self._bridge)
        _ip("link", "set", self._bridge, "up")
        (self.directory / "docker.pid").unlink(missing_ok=True)
        config: dict[str, object] = {"live-restore": live_restore}
        if self._launcher:
            config["features"] = {"containerd-snapshotter": False}
        as_whom: list[str] = []
        if remaps_users:
            self.directory.chmod(0o711)  # containers' users must be able to pass
            config["userns-remap"] = "daemon"
            ranges = self.directory / "subids"
            ranges.write_text(f"daemon:{REMAPPED_ROOT}:65536\n")
            # The machine's own list stays as it is.
            as_whom = ["unshare", "--mount", "sh", "-c", _WITH_RANGES, str(ranges)]
        self._configure(config)
        with (self.directory / "dockerd.log").open("ab") as log:
            self._process = subprocess.Popen(
                [
                    *as_whom,
                    *self._launcher,
                    "dockerd",
                    f"--config-file={self.directory / 'daemon.json'}",
                    f"--data-root={self.directory / 'data'}",
                    f"--exec-root={self.directory / 'exec'}",
                    f"--pidfile={self.directory / 'docker.pid'}",
                    f"--host={self.url}",
                    f"--bridge={self._bridge}",
                    "--iptables=false",
                    "--ip6tables=false",
                    "--exec-opt=native.cgroupdriver=cgroupfs",
                    f"--cgroup-parent=/{self._cgroup_parent}",
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        deadline = time.monotonic() + _START_TIMEOUT_SECONDS
        while not _answers(self.url):
            if self._process.poll() is not None or time.monotonic() > deadline:
                last = (self.directory / "dockerd.log").read_text(errors="replace").splitlines()[-3:]
                raise EngineMissing("dockerd does not start: " + " / ".join(last))
            time.sleep(0.05)
        if live_restore:
            self._end_live_restore(config)

    def _configure(self, config: dict[str, object]) -> None:
        (self.directory / "daemon.json").write_text(json.dumps(config))

    def _end_live_restore(self, config: dict[str, object]) -> None:
        """Turns live restore off, since it prevents swarm mode, which later tests need."""
        assert self._process is not None
        self._configure(config | {"live-restore": False})
        with contextlib.closing(docker.APIClient(base_url=self.url, version="auto")) as client:
            reloads = client.events(since=0, filters={"event": "reload"}, decode=True)
            self._process.send_signal(signal.SIGHUP)
            next(reloads)
            reloads.close()
            assert not client.info()["LiveRestoreEnabled"]

    def kill(self) -> None:
        """Kills dockerd and its containerd. Containers keep running until the next start."""
        assert self._process is not None
        self._process.kill()
        self._process.wait()
        self._end_containerd(signal.SIGKILL)

    def stop(self) -> None:
        """Removes every container, ends the engine, and removes its bridge."""
        with contextlib.suppress(docker.errors.DockerException, requests.RequestException):
            client = docker.APIClient(base_url=self.url, version="auto", timeout=_STOP_TIMEOUT_SECONDS)
            for container in client.containers(all=True):
                client.remove_container(container["Id"], force=True, v=True)
            client.close()
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM)
            try:
                self._process.wait(_STOP_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        self._end_containerd(signal.SIGTERM)
        self._end_shims()
        _ip("link", "del", self._bridge, may_fail=True)
        for line in Path("/proc/self/mounts").read_text().splitlines():
            mounted_at = line.split()[1]
            if mounted_at.startswith(str(self.directory)):
                subprocess.run(["umount", "--lazy", mounted_at], check=False, capture_output=True)
        for root in (Path("/sys/fs/cgroup"), *Path("/sys/fs/cgroup").glob("*/")):
            with contextlib.suppress(OSError):
                (root / self._cgroup_parent).rmdir()

    def _end_shims(self) -> None:
        """Kills the containerd shims, which remain if a killed engine was not restarted."""
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if f"\0-address\0{self.directory}/" in (process / "cmdline").read_text(errors="replace"):
                    os.kill(int(process.name), signal.SIGKILL)

    def _end_containerd(self, signal_number: int) -> None:
        """Ends containerd and removes its pid file and sockets, which would break dockerd's next start."""
        directory = self.directory / "exec" / "containerd"
        with contextlib.suppress(FileNotFoundError, ValueError, ProcessLookupError):
            pid = int((directory / "containerd.pid").read_text())
            deadline = time.monotonic() + _STOP_TIMEOUT_SECONDS
            while "containerd" in Path(f"/proc/{pid}/comm").read_text() and time.monotonic() < deadline:
                os.kill(pid, signal_number)
                time.sleep(0.05)
        for file in directory.glob("containerd*"):
            if file.suffix in (".pid", ".sock", ".ttrpc"):
                file.unlink(missing_ok=True)


@contextlib.contextmanager
def start_engine(directory: Path, root: Path | None = None) -> Iterator[PrivateEngine]:
    """A private engine that is gone when the context ends. Raises EngineMissing with the reason."""
    if os.getuid() != 0:
        raise EngineMissing("no engine answers at the default socket, and starting one needs root")
    for program in ("dockerd", "containerd", "ip"):
        if shutil.which(program) is None:
            raise EngineMissing(f"no engine answers at the default socket, and {program} is not installed")
    engine = PrivateEngine(directory, root)
    try:
        engine.start()
        yield engine
    finally:
        engine.stop()
        shutil.rmtree(directory, ignore_errors=True)


def default_engine_answers() -> bool:
    return DEFAULT_SOCKET.exists() and _answers(f"unix://{DEFAULT_SOCKET}")


def make_image(url: str, name: str = IMAGE) -> str:
    """Imports a small image of busybox and returns its name. Raises EngineMissing without busybox."""
    archive = root_file_system()
    client = docker.APIClient(base_url=url, version="auto")
    try:
        repository, _, tag = name.rpartition(":")
        client.import_image_from_data(archive, repository=repository, tag=tag)
    finally:
        client.close()
    return name


def root_file_system() -> bytes:
    """Returns a tar of a root file system with busybox. Raises EngineMissing without busybox."""
    busybox = shutil.which("busybox")
    if busybox is None:
        raise EngineMissing("no test image: busybox is not installed (Debian's busybox-static)")
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for directory in ("bin", "etc", "tmp", "proc", "sys", "dev", "run"):
            entry = tarfile.TarInfo(directory)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o1777 if directory == "tmp" else 0o755
            tar.addfile(entry)
        program = Path(busybox).read_bytes()
        entry = tarfile.TarInfo("bin/busybox")
        entry.size, entry.mode = len(program), 0o755
        tar.addfile(entry, io.BytesIO(program))
        for applet in _APPLETS:
            entry = tarfile.TarInfo(f"bin/{applet}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(entry)
        for name, text in {
            "passwd": "root:x:0:0::/:/bin/sh\nweb:x:100:101::/:/bin/sh\n",
            "group": "root:x:0:\n",
        }.items():
            entry = tarfile.TarInfo(f"etc/{name}")
            entry.size, entry.mode = len(text), 0o644
            tar.addfile(entry, io.BytesIO(text.encode()))
    return data.getvalue()


def _answers(url: str) -> bool:
    try:
        docker.APIClient(base_url=url, version="auto", timeout=5).close()
    except docker.errors.DockerException, requests.RequestException:
        return False
    return True


def _ip(*arguments: str, may_fail: bool = False) -> None:
    done = subprocess.run(["ip", *arguments], check=False, capture_output=True, text=True)
    if done.returncode != 0 and not may_fail:
        raise EngineMissing(f"ip {' '.join(arguments)}: {done.stderr.strip()}")
