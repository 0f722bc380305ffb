"""The host's service manager: the files that it needs, and the steps that start and stop the daemon."""

import shutil
from collections.abc import Collection
from functools import partial
from pathlib import Path
from string import Template
from typing import Final

from swarmlet.api.errors import FailedPrecondition
from swarmlet.install.host import (
    MOVED_ENGINE_SOCKET,
    SEARCH_PATH,
    DaemonFlags,
    Step,
    answers,
    packaged,
    run,
    succeeds,
)
from swarmlet.rules.nodes.memory import TASK_SLICE

_UNITS: Final = Path("/etc/systemd/system")
_SERVICE, _SOCKET, _AS_DOCKER = "swarmlet.service", "swarmlet.socket", "swarmlet-as-docker.socket"
_AS_DOCKER_FILES: Final = {
    _UNITS / "docker.socket.d/swarmlet.conf": "engine-socket.conf",
    _UNITS / _AS_DOCKER: _AS_DOCKER,
    _UNITS / "swarmlet.service.d/as-docker.conf": "as-docker.conf",
}
_PROTECTED_MIB: Final = {_SERVICE: 160, "docker.service": 80, "containerd.service": 50}
"""The memory that each unit needs to respond. More would protect its file cache, at the tasks' expense."""
_MEMORY_FILES: Final = {
    _UNITS / f"{unit}.d/10-swarmlet-memory.conf": (
        "# From `swarmlet system install`: the kernel must not evict the daemon and the engine for a task.\n"
        f"[{unit.partition('.')[2].title()}]\nMemoryMin={mib}M\n"
    )
    # A unit is protected only as far as its slice is.
    for unit, mib in {**_PROTECTED_MIB, "system.slice": sum(_PROTECTED_MIB.values())}.items()
}
"""A reload applies them to running units. Their names sort first, so that a user's own settings win."""
_TUNNEL_FILES: Final = {
    _UNITS / "wg-quick@.service.d/10-swarmlet-order.conf": (
        "# From `swarmlet system install`: at a shutdown, tasks move away before the tunnel closes.\n"
        f"[Unit]\nBefore={_SERVICE}\n"
    )
}
"""The daemon's own unit cannot name all instances of a template."""
_SCRIPTS: Final = Path("/etc/init.d")
_PID_FILE: Final = Path("/run/swarmlet.pid")


class Systemd:
    paths: Final = (
        _UNITS / _SERVICE,
        _UNITS / _SOCKET,
        _UNITS / TASK_SLICE,
        *_MEMORY_FILES,
        *_TUNNEL_FILES,
        *_AS_DOCKER_FILES,
    )
    log: Final = "journalctl -u swarmlet"

    def files(self, flags: DaemonFlags, *, as_docker: bool) -> dict[Path, str]:
        """Returns the text of each unit and drop-in to install, by path."""
        listen = "\n".join(f"ListenStream={str(path).replace('%', '%%')}" for path in flags.sockets)
        sockets = Template(packaged(_SOCKET)).substitute(listen=listen, group=flags.group or "root")
        more = {path: packaged(name) for path, name in _AS_DOCKER_FILES.items() if as_docker}
        units = {_UNITS / name: packaged(name) for name in (_SERVICE, TASK_SLICE)}
        return {**units, _UNITS / _SOCKET: sockets, **_MEMORY_FILES, **_TUNNEL_FILES, **more}

    def is_as_docker(self) -> bool:
        """Whether --as-docker was given before, even if that run did not finish."""
        return any(path.exists() for path in _AS_DOCKER_FILES)

    def has_moved_engine(self) -> bool:
        """Whether --as-docker is in effect, and the engine listens at its moved socket."""
        return self.is_as_docker() and answers(MOVED_ENGINE_SOCKET)

    def daemon_pid(self) -> int:
        """Returns the daemon's pid; 0 if the service does not run."""
        if not _is_active(_SERVICE):
            return 0
        return int(run("systemctl", "show", "--property=MainPID", "--value", _SERVICE))

    def holds_sockets(self) -> bool:
        """Whether systemd listens on the daemon's sockets."""
        return _is_active(_SOCKET)

    def prepare(self, changed: Collection[Path], *, as_docker: bool) -> list[Step]:
        """The steps between writing the `changed` files and starting the daemon."""
        units = [_SERVICE, _SOCKET, *([_AS_DOCKER] if as_docker else [])]
        steps = []
        if changed or "yes" in run("systemctl", "show", "--property=NeedDaemonReload", "--value", *units):
            steps.append(_systemctl_step("reload", "systemd's units", "daemon-reload"))
        if disabled := [unit for unit in units if not succeeds("systemctl", "is-enabled", unit)]:
            steps.append(_systemctl_step("enable", ", ".join(disabled), "enable", *disabled))
        if as_docker and not self.has_moved_engine():
            # The daemon's start brings it back, after the sockets: its containers may mount them.
            steps.append(_stop_engine_step())
        if _UNITS / _SOCKET in changed and _is_active(_SOCKET):
            steps.append(_systemctl_step("close", "the daemon's old sockets", "stop", _SOCKET))
        return steps

    def restart(self) -> None:
        run("systemctl", "restart", _SERVICE)

    def stop(self) -> list[Step]:
        """Returns the steps that stop and disable the units, before their files are removed."""
        # The engine first: it calls the daemon when it stops containers on the swarm's networks.
        steps = [_stop_engine_step()] if self.is_as_docker() else []
        if units := [unit for unit in (_AS_DOCKER, _SOCKET, _SERVICE) if (_UNITS / unit).exists()]:
            steps.append(_systemctl_step("stop", ", ".join(units), "stop", *units))
            steps.append(_systemctl_step("disable", ", ".join(units), "disable", *units))
        return steps

    def finish_removal(self) -> list[Step]:
        """Returns the steps after the files are removed: reload systemd, and start a moved engine."""
        steps = []
        if any(path.exists() for path in self.paths):
            steps.append(_systemctl_step("reload", "systemd's units", "daemon-reload"))
        if self.is_as_docker():
            what = "the engine at /run/docker.sock"
            steps.append(_systemctl_step("start", what, "start", "docker.socket", "docker.service"))
        return steps


class InitScripts:
    """Installs and controls the daemon's service under Debian's System V init, like `Systemd`."""

    paths: Final = (_SCRIPTS / "swarmlet-sockets", _SCRIPTS / "swarmlet")
    log: Final = "tail /var/log/swarmlet.log"

    def files(self, flags: DaemonFlags, *, as_docker: bool) -> dict[Path, str]:
        """Returns the text of each init script, by path."""
        return {path: packaged(f"{path.name}.init") for path in self.paths}

    def is_as_docker(self) -> bool:
        return False

    def has_moved_engine(self) -> bool:
        return False

    def daemon_pid(self) -> int:
        is_running = succeeds("start-stop-daemon", "--status", "--pidfile", str(_PID_FILE))
        return int(_PID_FILE.read_text()) if is_running else 0

    def holds_sockets(self) -> bool:
        return False

    def prepare(self, changed: Collection[Path], *, as_docker: bool) -> list[Step]:
        """Returns the steps that enable the init scripts at boot."""
        return [
            Step("enable", str(path), partial(run, "update-rc.d", path.name, "defaults"))
            for path in self.paths
            if not any(Path("/etc").glob(f"rc?.d/S??{path.name}"))
        ]

    def restart(self) -> None:
        run(str(_SCRIPTS / "swarmlet"), "restart")

    def stop(self) -> list[Step]:
        """Returns the steps that stop the daemon and disable the init scripts."""
        current = [path for path in self.paths if path.exists()]
        steps = [Step("stop", str(path), partial(run, str(path), "stop")) for path in current[-1:]]
        for path in current:
            steps.append(Step("disable", str(path), partial(run, "update-rc.d", "-f", path.name, "remove")))
        return steps

    def finish_removal(self) -> list[Step]:
        return []


def service_manager() -> Systemd | InitScripts:
    """Returns systemd or the init scripts. Raises FailedPrecondition if the host has neither."""
    if Path("/run/systemd/system").is_dir():
        return Systemd()
    if all(shutil.which(name, path=SEARCH_PATH) for name in ("start-stop-daemon", "update-rc.d")):
        return InitScripts()
    raise FailedPrecondition(
        "this host runs neither systemd nor Debian's init scripts: have its service manager run "
        '"swarmlet system sockets" before the engine, and "swarmlet daemon" after it'
    )


def _is_active(unit: str) -> bool:
    return succeeds("systemctl", "is-active", unit)


def _systemctl_step(verb: str, what: str, *words: str) -> Step:
    return Step(verb, what, partial(run, "systemctl", *words))


def _stop_engine_step() -> Step:
    return _systemctl_step(
        "stop", "the engine, to move its socket", "stop", "docker.socket", "docker.service"
    )
