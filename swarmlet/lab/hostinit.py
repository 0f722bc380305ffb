"""The first process of a host: `python -m swarmlet.lab.hostinit DIRECTORY`.

Started by `hosts` in namespaces of its own. It makes the host's mounts, starts the services in
DIRECTORY/host.json one after the other, and then reaps orphaned processes: every process of the
host ends with it, as in a power failure. On SIGHUP it restarts services that have ended. It
imports little, because every host runs one.

It prints "up" when it runs and continues when it reads a line: by then its network link is
connected. It exits if its input ends first, because the process that made the host was killed.
"""

import json
import os
import select
import signal
import socket
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from swarmlet.lab import mounts
from swarmlet.lab.engines import engine_responds, load_missing

PLAN_FILE = "host.json"
BOOTED_FILE = "/run/lab-host"
"""Names the host's directory, once the host has made its mounts. No command is run there before."""
SYSTEM_DIRECTORIES = ("/boot", "/etc", "/opt", "/srv", "/usr", "/var/lib")
"""A host on the machine's own disk can only read these."""
_ENGINE_DIRECTORIES = ("/etc/docker", "/var/lib/docker")
"""Each host has its own. Docker's overlay networks write to the second, whatever the data root is."""
SERVICE_TIMEOUT_SECONDS = 60.0
"""How long a service may take until its socket answers."""
_POLL_SECONDS = 0.02


@dataclass(frozen=True)
class Service:
    name: str
    command: list[str]
    socket: str
    """The service counts as started when this socket answers. Empty: it runs to its end, once at boot."""
    log: str
    is_engine: bool = False
    images: str = ""
    """The directory of images that the engine loads before the next service starts."""

    def answers(self) -> bool:
        """Whether the service responds at its socket; False if it has none."""
        if not self.socket:
            return False
        return engine_responds(self.socket) if self.is_engine else _accepts_connections(self.socket)


@dataclass(frozen=True)
class Plan:
    hostname: str
    services: list[Service]
    shares_disk: bool = True
    """Whether its root file system is the machine's, which has an engine of its own."""

    def save(self, directory: Path) -> None:
        (directory / PLAN_FILE).write_text(json.dumps(asdict(self)))

    @classmethod
    def load(cls, directory: Path) -> Plan:
        raw = json.loads((directory / PLAN_FILE).read_text())
        return cls(
            raw["hostname"], [Service(**service) for service in raw["services"]], raw.get("shares_disk", True)
        )


class ServiceFailed(Exception):
    """A service did not start."""


class Init:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pids: dict[str, int] = {}
        self._has_sighup = False
        self._signals, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        for number in (signal.SIGCHLD, signal.SIGHUP):
            signal.signal(number, lambda *_: None)

    def run(self) -> None:
        """Starts the services, and again at each SIGHUP.

        Never returns; raises ServiceFailed when a service does not start at boot.
        """
        self._start_services(is_boot=True)
        while True:
            while not self._has_sighup:
                self._await_signals(None)
            self._has_sighup = False
            try:
                self._start_services(is_boot=False)
            except ServiceFailed as error:
                _log(str(error))

    def _start_services(self, *, is_boot: bool) -> None:
        for service in Plan.load(self._directory).services:
            while service.name in self._pids and _is_ending(self._pids[service.name]):
                self._await_signals(_POLL_SECONDS)
            if service.name not in self._pids and (service.socket or is_boot):
                self._start(service)
            if service.images:
                for error in load_missing(service.socket, Path(service.images), self._directory):
                    _log(error)

    def _start(self, service: Service) -> None:
        """Spawns the service, and waits until its socket responds or, without one, until it exits."""
        Path(service.socket).parent.mkdir(parents=True, exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        try:
            self._pids[service.name] = os.posix_spawnp(
                service.command[0],
                service.command,
                os.environ,
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 1, service.log, flags, 0o600),
                    (os.POSIX_SPAWN_DUP2, 1, 2),
                ],
                # Some builds of Python lack `setsid` here.
                setpgroup=0,
            )
        except OSError as error:
            raise ServiceFailed(f"cannot run {service.command[0]}: {error.strerror}") from error
        deadline = time.monotonic() + SERVICE_TIMEOUT_SECONDS
        while not service.answers():
            self._await_signals(_POLL_SECONDS)
            if service.name not in self._pids:
                if not service.socket:
                    return
                raise ServiceFailed(f"{service.name} ended instead of starting; see {service.log}")
            if time.monotonic() > deadline:
                raise ServiceFailed(f"{service.name} did not start within {SERVICE_TIMEOUT_SECONDS:.0f} s")

    def _await_signals(self, seconds: float | None) -> None:
        """Reaps processes that have ended, and notes a SIGHUP: one may come while services start."""
        if select.select([self._signals], [], [], seconds)[0]:
            self._has_sighup |= signal.SIGHUP in os.read(self._signals, 4096)
        while True:
            try:
                pid, _ = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                break
            if pid == 0:
                break
            self._pids = {name: child for name, child in self._pids.items() if child != pid}


def _is_ending(pid: int) -> bool:
    """Whether a child's main thread has ended. The child can be reaped only after its last thread."""
    return not Path(f"/proc/{pid}/cmdline").read_bytes()


def _accepts_connections(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(path)
        except OSError:
            return False
        return True


def make_mounts(directory: Path, shares_disk: bool) -> None:
    """Mounts a private /run, and a /sys that shows this network namespace. Raises OSError.

    On the machine's own disk it also mounts a private /etc/docker: the files there are for the
    machine's engine. Its plugins' specs are kept in the host's `directory`, since they outlive a boot.

    A new sysfs hides the control groups that are mounted below the old one.
    """
    # Otherwise, the machine's mounts below /run, mainly namespaces, would live as long as this host.
    for line in reversed(Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()):
        where = line.split()[4].encode().decode("unicode_escape")
        if where.startswith("/run/"):
            mounts.unmount(where)
    mounts.mount("tmpfs", "/run", "mode=755")
    for name in ("lock", "netns", "cgroup"):
        Path("/run", name).mkdir()
    mounts.bind("/sys/fs/cgroup", "/run/cgroup")
    mounts.mount("sysfs", "/sys")
    mounts.bind("/run/cgroup", "/sys/fs/cgroup")
    mounts.unmount("/run/cgroup")
    Path("/run/cgroup").rmdir()
    if shares_disk:
        for private_directory in _ENGINE_DIRECTORIES:
            Path(private_directory).mkdir(exist_ok=True)
        for system in filter(os.path.isdir, SYSTEM_DIRECTORIES):
            mounts.set_read_only(system, True)
        if any(map(directory.resolve().parent.is_relative_to, SYSTEM_DIRECTORIES)):
            mounts.set_read_only(directory.parent, False)
        for private_directory in _ENGINE_DIRECTORIES:
            mounts.mount("tmpfs", private_directory, "mode=755")
        for plugins in (directory / "plugins", Path("/etc/docker/plugins")):
            plugins.mkdir(exist_ok=True)
        mounts.bind(str(directory / "plugins"), "/etc/docker/plugins")
    Path(BOOTED_FILE).write_text(f"{directory}\n")


def _log(text: str) -> None:
    sys.stderr.write(text + "\n")
    sys.stderr.flush()


def main(directory: Path) -> int:
    """Boots the host and runs as its init process. Returns an exit status only on failure."""
    mounts.require_first_process()
    sys.stdout.write("up\n")
    sys.stdout.flush()
    if not sys.stdin.readline():
        return 1
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, 0)
    os.dup2(2, 1)
    os.close(nothing)
    try:
        plan = Plan.load(directory)
        socket.sethostname(plan.hostname)
        make_mounts(directory, plan.shares_disk)
        # A namespace begins with the machine's settings; an engine that finds forwarding off,
        # as on a host that boots, also sets up the packet filter for it.
        Path("/proc/sys/net/ipv4/ip_forward").write_text("0")
        Init(directory).run()
    except (OSError, ServiceFailed) as error:
        _log(f"the host does not start: {error}")
    return 1


if __name__ == "__main__":
    raise SystemExit(main(Path(sys.argv[1])))
