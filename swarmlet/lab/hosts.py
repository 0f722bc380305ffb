"""Hosts on one machine: each with its own namespaces and engine, connected by a switch.

A host has network, mount, pid, uts and ipc namespaces, which end with its first process
(`hostinit`): killing that process is a power failure, and nothing in the kernel outlives it. The
switch is a bridge in another network namespace. None of the namespaces has a name, so that nothing
is left of them when their processes are gone. All processes carry the markers that the caller puts
into their environment.

One link leads from the switch into the machine's own namespace, so that clients there reach every
host at its addresses; packets to anywhere else have no route.

Used by the lab and by the measurements of other products. Needs root. Blocking.
"""

import contextlib
import hashlib
import os
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Address
from pathlib import Path

lazy import psutil

from swarmlet.api.errors import FailedPrecondition, PermissionDenied, Unavailable
from swarmlet.lab import hostroot, layout, processes, rootfs
from swarmlet.lab.engines import engine_responds
from swarmlet.lab.hostinit import BOOTED_FILE, Plan, Service
from swarmlet.lab.rootfs import ENGINE_PROGRAMS

PROGRAMS = {"ip": "iproute2", "nsenter": "util-linux", "unshare": "util-linux"}
"""Programs that the machine needs to make hosts, each with its Debian package."""
PREFIX_LENGTH = 24
MACHINE_HOST_NUMBER = 254
"""The last part of the machine's own address in the hosts' network."""
ENGINE_TIMEOUT_SECONDS = 60.0
_PLUG_TIMEOUT_SECONDS = 30.0
_DEATH_TIMEOUT_SECONDS = 20.0
_POLL_SECONDS = 0.02
_BRIDGE = "br0"
_LINK = "eth0"
_DOCKERD_WITH_SETTINGS = [
    "sh",
    "-c",
    'set -a; [ ! -r /etc/default/docker ] || . /etc/default/docker; exec dockerd "$@" $DOCKER_OPTS',
    "dockerd",
]
# Checked inside the namespaces: until a host has made its mounts, and if its pid has become another
# process's, the files there are the machine's.
_HOST_GUARD_SCRIPT = f"""{{ read -r host <{BOOTED_FILE}; }} 2>/dev/null && [ "$host" = "$0" ] ||
  {{ echo "the host ${{0##*/}} has not booted; the command was not run" >&2; exit 125; }}
cd "$1" 2>/dev/null; shift; exec "$@"
"""
_UNUSED_CONTAINERD_PLUGINS = (
    "io.containerd.grpc.v1.cri",
    "io.containerd.internal.v1.opt",
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
)


@dataclass(frozen=True)
class Host:
    name: str
    """Also the name of its port at the switch: at most 15 characters."""
    address: str
    directory: Path
    """Everything that the host keeps when it is off. Must be short, as the path is part of sockets' paths."""
    group: str
    """Control group of its containers, in every hierarchy."""

    @property
    def engine_socket(self) -> Path:
        return self.directory / "docker.sock"

    @property
    def engine_url(self) -> str:
        return f"unix://{self.engine_socket}"


def require(*, engine: bool = True) -> None:
    """Raises an error with advice unless this user can make hosts here, with engines if `engine` is set."""
    if os.geteuid() != 0:
        raise PermissionDenied("hosts with engines of their own need root: they are made of namespaces")
    programs = PROGRAMS | (ENGINE_PROGRAMS if engine else {})
    missing = [program for program in programs if shutil.which(program) is None]
    if missing:
        packages = sorted({programs[program] for program in missing})
        raise FailedPrecondition(
            f"not installed: {', '.join(missing)}; on Debian `apt-get install {' '.join(packages)}`"
        )


def start_switch(
    environment: Mapping[str, str], *, log: Path, machine_link: str = "", network: str = ""
) -> int:
    """Makes the switch and returns the pid that holds its namespace.

    With `machine_link`, an interface of that name in the machine's namespace joins
    `network` (CIDR) of the hosts. Raises FailedPrecondition if their addresses already lead elsewhere.
    """
    if machine_link and any(map(IPv4Network(network).overlaps, layout.machine_routes())):
        raise FailedPrecondition(f"this machine already has a route to {network}, the network of the hosts")
    script = (
        f"ip link add {_BRIDGE} type bridge && ip link set {_BRIDGE} up && echo up && exec sleep infinity"
    )
    process = processes.spawn(
        ["unshare", "--net", "sh", "-c", script], log=log, environment=environment, group=None, pipes=True
    )
    _await_line(process, log)
    _close_pipes(process)
    if machine_link:
        address = IPv4Network(network)[MACHINE_HOST_NUMBER]
        peer = ("peer", "name", "machine", "netns", str(process.pid))
        try:
            _ip(["link", "add", machine_link, "type", "veth", *peer])
        except FailedPrecondition:
            process.kill()
            process.wait()
            raise
        _ip(["addr", "add", f"{address}/{PREFIX_LENGTH}", "dev", machine_link])
        _add_ipv6(str(address), machine_link)
        _ip(["link", "set", machine_link, "up"])
        _ip(["link", "set", "machine", "master", _BRIDGE, "up"], inside=process.pid)
    return process.pid


def remove_link(name: str) -> None:
    """Removes an interface of the machine if it exists."""
    if Path("/sys/class/net", name).exists():
        subprocess.run(["ip", "link", "del", name], capture_output=True, check=False)


def unplug(name: str, switch: int) -> None:
    """Removes a host's port from the switch if it exists. The kernel is slow to do so after a death."""
    with contextlib.suppress(FailedPrecondition):
        _ip(["link", "del", name], inside=switch)


def set_port(switch: int, name: str, state: str) -> None:
    """Sets the link of a running host "down", like pulling its cable, or "up" again."""
    _ip(["link", "set", name, state], inside=switch)


def boot(
    host: Host,
    switch: int,
    environment: Mapping[str, str],
    *,
    log: Path,
    images: Path | None = None,
    before_engine: Sequence[Service] = (),
    services: Sequence[Service] = (),
    plugged: bool = True,
    root: Path | None = None,
    engine: bool = True,
) -> subprocess.Popen[bytes]:
    """Starts a host; returns, once its engine answers, a process that ends with the host.

    The engine first loads the images in `images`; then the host starts `services`. Its root file
    system is the machine's, or `root` with the host's own changes on top. `log` gets the host's own
    output. Raises Unavailable or FailedPrecondition when it does not start, and is off then.
    """
    (host.directory / "docker.sock").unlink(missing_ok=True)
    for service in services:
        Path(service.socket).unlink(missing_ok=True)
    engines = _engine_services(host, images, own_settings=root is not None) if engine else ()
    started = [*before_engine, *engines, *services]
    Plan(host.name, started, shares_disk=root is None).save(host.directory)
    namespaces = ("--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--mount-proc")
    command = ["unshare", *namespaces, "--propagation=slave", "--kill-child=KILL"]
    if root is None:
        command += [sys.executable, "-m", "swarmlet.lab.hostinit", str(host.directory)]
    else:
        rootfs.install(host.directory / hostroot.INSTALLATION_CHANGES)
        rooted = [sys.executable, "-m", "swarmlet.lab.hostroot"]
        command += [*rooted, *map(str, (host.directory, root, rootfs.CACHE))]
    process = processes.spawn(command, log=log, environment=environment, group=None, pipes=True)
    try:
        _await_line(process, log)
        plug(host, switch, first_process(process.pid), "up" if plugged else "down")
        assert process.stdin is not None
        process.stdin.write(b"go\n")
        _close_pipes(process)
        if engine:
            await_engine(host, process, log)
    except BaseException:
        _close_pipes(process)
        process.kill()
        process.wait()
        raise
    return process


def await_engine(host: Host, process: subprocess.Popen[bytes] | None = None, log: Path | None = None) -> None:
    """Returns when the engine answers; raises Unavailable if it does not, or if `process` ends.

    The error has the last lines of the engine's log, and of the host's own `log`.
    """
    deadline = time.monotonic() + ENGINE_TIMEOUT_SECONDS
    while not engine_responds(host.engine_socket):
        if time.monotonic() > deadline or (process is not None and process.poll() is not None):
            raise Unavailable(f"the engine of {host.name} does not start{_tails(host, log)}")
        time.sleep(_POLL_SECONDS)


def first_process(parent: int) -> int:
    """The pid of a host's first process, given the process that `boot` returned."""
    return int(Path(f"/proc/{parent}/task/{parent}/children").read_text().split()[0])


def first_processes(pids: frozenset[int]) -> frozenset[int]:
    """Those of `pids` that are the first in a pid namespace directly below this one."""
    first_pids = set()
    for pid in pids:
        try:
            status = Path(f"/proc/{pid}/status").read_text()
        except OSError:
            continue
        levels = next((line.split()[1:] for line in status.splitlines() if line.startswith("NSpid:")), [])
        if len(levels) == 2 and levels[1] == "1":
            first_pids.add(pid)
    return frozenset(first_pids)


def power_off(pids: frozenset[int]) -> None:
    """Kills first processes of hosts; returns when all processes on the hosts have ended."""
    # Not from `psutil.process_iter`: its cache may still have an earlier process with the same pid.
    dying = []
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            dying.append(psutil.Process(pid))
    # All in one moment: no host sees another's death.
    for process in dying:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    # A first process has ended when the kernel has ended the rest of its namespace.
    if psutil.wait_procs(dying, _DEATH_TIMEOUT_SECONDS)[1]:
        raise FailedPrecondition("the processes of a host do not die")
    processes.reap()


def inside(pid: int, directory: Path, command: Sequence[str], *, root: bool = False) -> list[str]:
    """The command line that runs `command` on the host with this first process and directory, or fails.

    It runs in the current directory, if the host has it. With `root`, for hosts with a root of their own, it
    uses the programs there.
    """
    wrapper = ["sh", "-c", _HOST_GUARD_SCRIPT, str(directory), str(Path.cwd())]
    if root:
        wrapper += ["env", f"PATH={hostroot.PATH}"]
    return ["nsenter", f"--target={pid}", "--mount", "--uts", "--ipc", "--net", "--pid", *wrapper, *command]


def _engine_services(host: Host, images: Path | None, *, own_settings: bool) -> list[Service]:
    """Writes the engine's files, and returns the services containerd and dockerd.

    `own_settings`: the engine reads its settings in /etc, as when Debian's service manager starts it.
    """
    _write_engine_files(host)
    here = host.directory
    containerd = "/run/containerd/containerd.sock"
    dockerd = [
        *(_DOCKERD_WITH_SETTINGS if own_settings else ["dockerd", f"--config-file={here / 'daemon.json'}"]),
        f"--containerd={containerd}",
        f"--data-root={here / 'engine'}",
        "--exec-root=/run/docker",
        "--pidfile=/run/docker.pid",
        f"--host={host.engine_url}",
        "--host=unix:///run/docker.sock",
        *([] if own_settings else ["--storage-driver=overlay2"]),
        "--userland-proxy=false",
        "--exec-opt=native.cgroupdriver=cgroupfs",
        f"--cgroup-parent=/{host.group}",
    ]
    return [
        Service(
            "containerd",
            ["containerd", "--config", str(here / "containerd.toml")],
            socket=containerd,
            log=str(here / "containerd.log"),
        ),
        Service(
            "dockerd",
            dockerd,
            socket=str(host.engine_socket),
            log=str(here / "dockerd.log"),
            is_engine=True,
            images=str(images or ""),
        ),
    ]


def _write_engine_files(host: Host) -> None:
    """Writes configuration to use instead of the machine's, which is for the machine's own engine."""
    (host.directory / "daemon.json").write_text("{}")
    unused = ", ".join(f'"{plugin}"' for plugin in _UNUSED_CONTAINERD_PLUGINS)
    (host.directory / "containerd.toml").write_text(
        f"version = 2\n"
        f'root = "{host.directory / "containerd"}"\n'
        f'state = "/run/containerd/state"\n'
        f"disabled_plugins = [{unused}]\n"
        f'[grpc]\n  address = "/run/containerd/containerd.sock"\n'
    )


def plug(host: Host, switch: int, first: int, state: str) -> None:
    """Connects a new host to the switch, and assigns its addresses. `first` is the pid of its init."""
    unplug(host.name, switch)
    # Like a real machine's, the MAC address is the same after every boot: other hosts remember it.
    mac = "02:" + hashlib.sha256(host.group.encode()).digest()[:5].hex(":")
    peer = ("peer", "name", _LINK, "address", mac, "netns", str(first))
    _ip(["link", "add", host.name, "netns", str(switch), "type", "veth", *peer])
    _ip(["link", "set", host.name, "master", _BRIDGE, state], inside=switch)
    _ip(["link", "set", "lo", "up"], inside=first)
    _ip(["addr", "add", f"{host.address}/{PREFIX_LENGTH}", "dev", _LINK], inside=first)
    _add_ipv6(host.address, _LINK, inside=first)
    _ip(["link", "set", _LINK, "up"], inside=first)


def ipv6_of(address: str) -> str:
    """The IPv6 address of the host, or the machine, with this IPv4 address: fd00:192:168:220::1."""
    network, _, number = address.rpartition(".")
    return str(IPv6Address(f"fd00:{network.replace('.', ':')}::{number}"))


def _add_ipv6(address: str, link: str, inside: int = 0) -> None:
    # A machine without IPv6 has hosts without it.
    with contextlib.suppress(FailedPrecondition):
        _ip(["addr", "add", f"{ipv6_of(address)}/64", "dev", link, "nodad"], inside=inside)


def in_network_of(pid: int) -> list[str]:
    """The prefix that runs a command in a host's or switch's network. Raises FailedPrecondition."""
    namespace = Path(f"/proc/{pid}/ns/net")
    with contextlib.suppress(OSError):
        if not namespace.samefile("/proc/self/ns/net"):
            return ["nsenter", f"--net={namespace}"]
    raise FailedPrecondition(f"process {pid} has ended, or is in this machine's network")


def _ip(words: Sequence[str], inside: int = 0) -> None:
    """Runs `ip`, in the network namespace of the process `inside` if given. Raises FailedPrecondition."""
    enter = in_network_of(inside) if inside else []
    done = subprocess.run([*enter, "ip", *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise FailedPrecondition(f"ip {' '.join(words)}: {done.stderr.strip()}")


def _await_line(process: subprocess.Popen[bytes], log: Path) -> None:
    """Waits for the line by which the process reports its new namespaces. Raises FailedPrecondition."""
    assert process.stdout is not None
    ready = select.select([process.stdout], [], [], _PLUG_TIMEOUT_SECONDS)[0]
    if not ready or not process.stdout.readline():
        raise FailedPrecondition("cannot make namespaces: " + " / ".join(processes.log_tail(log, 3)))


def _close_pipes(process: subprocess.Popen[bytes]) -> None:
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


def _tails(host: Host, log: Path | None) -> str:
    """Returns the last lines of the host's and the engine's logs, indented for an error message."""
    lines = []
    for path in (log, host.directory / "containerd.log", host.directory / "dockerd.log"):
        if path is not None:
            lines += [f"{path.name}: {line}" for line in processes.log_tail(path, 3)]
    return "".join(f"\n  {line}" for line in lines)
