"""Checks of a host before anything is installed. They change nothing.

Each raises FailedPrecondition for what keeps the daemon from working, and returns warnings for the rest.
"""

import asyncio
import contextlib
import json
import os
import shutil
import socket
import struct
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.install import host, requirements
from swarmlet.install.host import DOCKER_SOCKET, SEARCH_PATH, SETTINGS, DaemonFlags
from swarmlet.rules.nodes.memory import ENABLE_LIMITS_ADVICE
from swarmlet.runtime.docker.api.connection import EngineUnusable
from swarmlet.runtime.docker.support import ZSTD_ADVICE, ZSTD_ENGINE_MIN, examine
from swarmlet.runtime.engine_address import DEFAULT_URL, socket_path
from swarmlet.util import syscalls

ENGINE_SETTINGS = Path("/etc/docker/daemon.json")
_MODULES = {
    "vxlan": "overlay networks and the routing mesh will not work",
    "ip_vs": "nftables will balance services",
    "br_netfilter": "the engine may fail to make the bridge through which tasks reach the outside",
}
_INSTALL_COMMANDS = ("apt-get install", "dnf install", "zypper install", "pacman -S", "apk add")
_AS_PROCESSES = f"to run tasks as processes instead, add --runtime=process to {SETTINGS}"


@dataclass(frozen=True)
class Engine:
    """The results of checking the host's Docker Engine; the defaults mean that it has none."""

    info: Mapping[str, Any] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    needs_forwarding: bool = False
    """Whether the engine leaves it to others to turn on IP forwarding."""

    @property
    def is_in_swarm(self) -> bool:
        return (self.info.get("Swarm") or {}).get("LocalNodeState", "inactive") not in ("", "inactive")

    @property
    def containers_at_risk(self) -> int:
        """How many containers a restart of the engine stops."""
        return 0 if self.info.get("LiveRestoreEnabled") else int(self.info.get("ContainersRunning", 0))


def check_python(program: Path) -> list[str]:
    """Checks that this Python can load the daemon, and returns a warning if root does not own `program`."""
    try:
        host.run(sys.executable, "-P", "-c", "import swarmlet.node.daemon, pyroute2")
    except FailedPrecondition as error:
        reason = error.message.splitlines()[-1]
        raise FailedPrecondition(f"{sys.executable} cannot load the daemon: {reason}") from None
    real = program.resolve()
    if foreign := [path for path in (real, *real.parents) if path.stat().st_uid != 0]:
        return [f"{foreign[0]} does not belong to root, who will run what its owner puts there"]
    return []


def check_kernel() -> list[str]:
    """Checks the kernel's version, and returns warnings about missing modules and firewall tools."""
    release = os.uname().release
    try:
        os.close(syscalls.pidfd_open(os.getpid()))
    except OSError:
        raise FailedPrecondition(requirements.OLD_KERNEL.format(release=release)) from None
    warnings = []
    # Without that directory, nothing tells which parts are built in.
    if Path("/lib/modules", release).is_dir():
        for name, effect in _MODULES.items():
            if not Path("/sys/module", name).exists() and not host.succeeds("modprobe", "--dry-run", name):
                warnings.append(f"the kernel has no module {name}: {effect}{_module_advice(name)}")
    if not _is_installed("nft"):
        effect = "overlay networks will not work"
        if _is_installed("iptables"):
            effect = "overlay networks will lack their packet filter and IPv6 service addresses"
        warnings.append(f"nftables is not installed, so {effect}: {_package_advice('nftables')}")
    return warnings


def check_engine(flags: DaemonFlags, url: str) -> Engine:
    """Examines the engine for an installation. `url` is the engine's address, or empty for the default."""
    if flags.runtime == "process":
        return Engine()
    path = socket_path(url or DEFAULT_URL)
    if (
        not url
        and flags.runtime == "auto"
        and path is not None
        and not path.exists()
        and not _is_installed("dockerd")
    ):
        podman = " (Podman cannot take its place)" if _is_installed("podman") else ""
        return Engine(warnings=[f"this host has no Docker Engine{podman}: tasks will run as processes"])
    try:
        info, unsupported = asyncio.run(examine(url or DEFAULT_URL))
    except EngineUnusable as error:
        raise FailedPrecondition(error.message) from error
    except Unavailable as error:
        raise FailedPrecondition(
            f"{error.message}\n{_unreachable_engine_advice()}; {_AS_PROCESSES}"
        ) from error
    if unsupported and flags.runtime != "docker":
        raise FailedPrecondition(
            f"{unsupported}. Install Docker Engine and run it as root; {_AS_PROCESSES}, and to use this "
            "engine all the same, --runtime=docker"
        )
    backend = (info.get("FirewallBackend") or {}).get("Driver", "").partition("+")[0]
    engine = Engine(
        info, [unsupported] if unsupported else [], "nftables" in (backend, _configured_backend())
    )
    if str(info.get("DockerRootDir")).startswith("/var/snap/"):
        # A node that runs with it must still be able to upgrade.
        if flags.runtime != "docker" and not (flags.state_dir / "node.json").exists():
            raise FailedPrecondition(requirements.SNAP_ENGINE)
        engine.warnings.append(requirements.SNAP_ENGINE)
    if info.get("MemoryLimit") is False:
        engine.warnings.append(
            "the engine cannot limit memory, so the limits of services are ignored, and a task that leaks "
            f"can stall this host. {ENABLE_LIMITS_ADVICE}"
        )
    if engine.needs_forwarding:
        engine.warnings.append(
            "with its firewall backend nftables, the engine needs IP forwarding turned on at boot, and does "
            "not keep this host from routing between its other networks: your firewall has to"
        )
    if engine.is_in_swarm:
        engine.warnings.append(
            'the engine is in a Docker swarm: run "docker swarm leave" before this host joins one of Swarmlet'
        )
    version = str(info.get("ServerVersion"))
    if not unsupported and (major := version.partition(".")[0]).isdecimal() and int(major) < ZSTD_ENGINE_MIN:
        engine.warnings.append(f"Docker Engine {version} cannot pull images with zstd layers: {ZSTD_ADVICE}")
    return engine


def check_engine_can_move(flags: DaemonFlags, engine: Engine) -> None:
    """Raises FailedPrecondition unless --as-docker can move the engine by changing its socket unit."""
    if flags.docker_host or flags.docker_socket or flags.runtime == "process":
        raise FailedPrecondition(
            f"--as-docker chooses the sockets itself: remove --docker-host, DOCKER_HOST, --docker-socket and "
            f"--runtime=process from {SETTINGS}"
        )
    if not engine.info:
        raise FailedPrecondition("--as-docker needs a Docker Engine")
    if engine.is_in_swarm:
        raise FailedPrecondition(
            'the engine is in a Docker swarm, which --as-docker would hide: run "docker swarm leave" first'
        )
    if _listener_pid(DOCKER_SOCKET) != 1 or not host.succeeds("systemctl", "is-active", "docker.socket"):
        raise FailedPrecondition(
            f"--as-docker needs an engine that gets {DOCKER_SOCKET} from the unit docker.socket: start "
            f'dockerd with "-H fd://" in place of that path, also in "hosts" of {ENGINE_SETTINGS}'
        )


def _module_advice(name: str) -> str:
    """Returns a sentence on where to get a kernel module, to append; empty if that is not known."""
    # Red Hat's family has moved it there in release 10. The package may bring a newer kernel.
    if name == "br_netfilter" and _install_command() == "dnf install":
        return f". To get it, {_package_advice('kernel-modules-extra')} and reboot"
    return ""


def _package_advice(package: str) -> str:
    command = _install_command()
    return f'run "{command} {package}"' if command else f"install the package {package}"


def _install_command() -> str:
    """Returns the command of this host's package manager that installs a package; empty if unknown."""
    return next((command for command in _INSTALL_COMMANDS if _is_installed(command.split()[0])), "")


def _listener_pid(path: Path) -> int:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.connect(str(path))
        credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return int(struct.unpack("3i", credentials)[0])


def _unreachable_engine_advice() -> str:
    if rootless := next(Path("/run/user").glob("*/docker.sock"), None):
        return f"The engine at {rootless} is rootless, which Swarmlet does not support. Start one as root"
    if _is_installed("podman") and not _is_installed("dockerd"):
        return "This host has Podman, which Swarmlet does not support. Install Docker Engine"
    if _configured_backend() == "nftables" and Path("/proc/sys/net/ipv4/ip_forward").read_text() == "0\n":
        return 'With its firewall backend nftables it needs "sysctl -w net.ipv4.ip_forward=1". Then start it'
    return "Start the engine"


def _configured_backend() -> str:
    """Returns the firewall backend in the engine's daemon.json, used from its next start; empty if unset."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        return str(json.loads(ENGINE_SETTINGS.read_text()).get("firewall-backend", ""))
    return ""


def _is_installed(program: str) -> bool:
    return shutil.which(program, path=SEARCH_PATH) is not None
