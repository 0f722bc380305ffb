"""Compares the host with an installed or a clean one, and lists the steps between them.

Making a plan changes nothing. A host that is as it should be gets no step, and after an interrupted run the
next plan has what is left.
"""

import contextlib
import grp
import os
import shutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from swarmlet.api.errors import FailedPrecondition
from swarmlet.install import checks
from swarmlet.install.host import (
    DOCKER_SOCKET,
    GROUP,
    MOVED_ENGINE_SOCKET,
    PROGRAM,
    SETTINGS,
    DaemonFlags,
    Step,
    answers,
    packaged,
    run,
)
from swarmlet.install.services import InitScripts, Systemd, service_manager
from swarmlet.node.sockets.local import task_socket_beside
from swarmlet.transport.local_socket import failure_beside
from swarmlet.util.files import replace_file

SHARE: Final = Path("/usr/local/share")
_RELEASES: Final = Path("/opt/swarmlet")
_MODULES: Final = Path("/etc/modules-load.d/swarmlet.conf")
_SYSCTL: Final = Path("/etc/sysctl.d/60-swarmlet.conf")
_NEEDRESTART: Final = Path("/etc/needrestart/conf.d/swarmlet.conf")
_OBSOLETE_FILES: Final = (
    Path("/etc/tmpfiles.d/swarmlet.conf"),
    Path("/etc/sysusers.d/swarmlet.conf"),
    Path("/usr/local/lib/swarmlet-bootstrap.sh"),
)
_ENGINE_PLUGINS: Final = (Path("/run/docker/plugins"), Path("/etc/docker/plugins"))
_FORWARDING_COMMENT: Final = "# Except for an engine with the firewall backend nftables, which does not.\n"
_FORWARDING_SETTING: Final = "net.ipv4.ip_forward = 1\n"


@dataclass
class InstallPlan:
    steps: list[Step] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """For the user, once the steps are done."""


def plan_install(
    flags: DaemonFlags,
    *,
    program: Path,
    manual: Mapping[str, str],
    runs_this_version: Callable[[], bool],
    as_docker: bool,
    kernel_settings: bool,
    force: bool,
) -> InstallPlan:
    """Plans the installation. `manual` has the files below `SHARE`. Raises FailedPrecondition or OSError."""
    manager = service_manager()
    has_moved = manager.has_moved_engine()
    plan = InstallPlan(warnings=[*checks.check_python(program), *checks.check_kernel()])
    # After an interrupted move the engine may be stopped, or at either socket.
    is_resumed = manager.is_as_docker() and not has_moved
    moved_url = f"unix://{MOVED_ENGINE_SOCKET}" if has_moved else ""
    engine = checks.Engine() if is_resumed else checks.check_engine(flags, flags.docker_host or moved_url)
    plan.warnings += engine.warnings
    if as_docker and not manager.is_as_docker():
        if not isinstance(manager, Systemd):
            raise FailedPrecondition("--as-docker needs systemd")
        checks.check_engine_can_move(flags, engine)
        _check_engine_restart(engine, force)
    as_docker = as_docker or manager.is_as_docker()
    pid = manager.daemon_pid()
    if not pid and not manager.holds_sockets() and answers(flags.socket):
        raise FailedPrecondition(
            f"a daemon that was started by hand answers at {flags.socket}: stop it first"
        )

    plan.steps += [*_link_steps(program), *_group_steps(flags.group), *_manual_steps(manual)]
    if not SETTINGS.exists():
        plan.steps += _write_steps({SETTINGS: packaged("swarmlet.default")})
    if _NEEDRESTART.parent.is_dir():
        plan.steps += _write_steps(_differing({_NEEDRESTART: packaged("needrestart.conf")}))
    if kernel_settings:
        had_forwarding = _FORWARDING_SETTING in _read_text(_SYSCTL)
        plan.steps += _kernel_steps(forwarding=had_forwarding if is_resumed else engine.needs_forwarding)
    changed = _differing(manager.files(flags, as_docker=as_docker))
    plan.steps += _write_steps(changed)
    # An engine creates a directory where a container mounts a socket that is missing.
    for path in filter(Path.is_dir, flags.sockets):
        plan.steps.append(Step("remove", f"the directory {path}", path.rmdir))
    plan.steps += manager.prepare(changed, as_docker=as_docker)
    if changed or is_resumed or not _is_started_with(pid, flags) or not runs_this_version():
        plan.steps.append(Step("restart" if pid else "start", "the daemon", partial(_start, manager, flags)))
    if as_docker:
        plan.notes.append(f"Swarmlet answers at {DOCKER_SOCKET}, and the engine at {MOVED_ENGINE_SOCKET}.")
    if not _is_in_swarm(flags):
        plan.notes.append(
            'Next: "swarmlet swarm init" on the first host, "swarmlet swarm join" on the others.'
        )
    return plan


def plan_uninstall(flags: DaemonFlags, *, manual: Mapping[str, str], force: bool) -> InstallPlan:
    """Plans the removal. Raises FailedPrecondition or OSError."""
    manager, plan = service_manager(), InstallPlan()
    if _is_in_swarm(flags) and not force:
        raise FailedPrecondition(
            'this node is part of a swarm: run "swarmlet swarm leave" first. With --force it keeps its '
            "state, and nobody stops its tasks"
        )
    if manager.has_moved_engine() and not force:
        engine = checks.Engine()
        # An unreachable engine gets its socket back all the same.
        with contextlib.suppress(FailedPrecondition):
            engine = checks.check_engine(flags, f"unix://{MOVED_ENGINE_SOCKET}")
        _check_engine_restart(engine, force)

    files = [*manager.paths, _MODULES, _SYSCTL, _NEEDRESTART, *_OBSOLETE_FILES]
    if _read_text(SETTINGS) == packaged("swarmlet.default"):
        files.append(SETTINGS)
    if PROGRAM.is_symlink():
        files.append(PROGRAM)
    plan.steps += manager.stop()
    plan.steps += [
        Step("remove", str(path), partial(_remove, path)) for path in files if os.path.lexists(path)
    ]
    if plan.steps:
        sockets = [*flags.sockets, *([MOVED_ENGINE_SOCKET] if manager.is_as_docker() else [])]
        plan.steps.append(Step("remove", "the daemon's sockets", partial(_remove_sockets, sockets)))
    plan.steps += manager.finish_removal()
    if pages := {*_installed_man_pages(), *filter(Path.exists, (SHARE / name for name in manual))}:
        what = f"man pages and completions in {SHARE}"
        plan.steps.append(Step("remove", what, partial(_remove, *pages)))
    if _FORWARDING_SETTING in _read_text(_SYSCTL):
        plan.warnings.append(
            f"the engine needs {_FORWARDING_SETTING.strip()} at boot: set it in /etc/sysctl.d"
        )
    retained_paths = [
        path for path in (flags.state_dir, SETTINGS, _RELEASES) if path.exists() and path not in files
    ]
    plan.notes += [f"Kept {path}" for path in retained_paths]
    return plan


def _check_engine_restart(engine: checks.Engine, force: bool) -> None:
    """Raises FailedPrecondition if restarting the engine would stop containers, unless `force` is set."""
    if engine.containers_at_risk and not force:
        raise FailedPrecondition(
            f"moving the engine's socket restarts the engine, which stops its running containers "
            f"({engine.containers_at_risk}): stop them first, or use --force"
        )


def _is_in_swarm(flags: DaemonFlags) -> bool:
    return os.path.exists(flags.state_dir / "node.json")  # noqa: PTH110 - no error for a user without access


def _is_started_with(pid: int, flags: DaemonFlags) -> bool:
    """Whether that process is a daemon of this installation, with these flags."""
    python, *words = _read_text(Path(f"/proc/{pid}/cmdline")).removesuffix("\0").split("\0")
    is_ours = Path(python).parent.resolve() == Path(sys.executable).parent.resolve()
    return is_ours and words[-len(flags.words) - 1 :] == ["daemon", *flags.words]


def _start(manager: Systemd | InitScripts, flags: DaemonFlags) -> None:
    """Starts or restarts the daemon's service. Raises FailedPrecondition with the cause and the log."""
    try:
        manager.restart()
    except FailedPrecondition as error:
        reason = _read_text(failure_beside(flags.socket)) or error.message
        undo = f'"swarmlet system uninstall" gives {DOCKER_SOCKET} back to the engine'
        raise FailedPrecondition(
            f'{reason}\nSee "{manager.log}"{f"; {undo}" if manager.is_as_docker() else ""}'
        ) from error


def _link_steps(program: Path) -> list[Step]:
    """Returns the step that links `PROGRAM`, which the service runs, to this program, if one is needed."""
    if PROGRAM.exists() and PROGRAM.samefile(program):
        return []
    if PROGRAM.exists() and not PROGRAM.is_symlink():
        raise FailedPrecondition(f"{PROGRAM} is another installation of Swarmlet: remove it, or run that one")

    def link() -> None:
        _make_parents(PROGRAM)
        PROGRAM.unlink(missing_ok=True)
        PROGRAM.symlink_to(program)

    return [Step("link", f"{PROGRAM} to {program}", link)]


def _group_steps(name: str) -> list[Step]:
    """Returns the step that creates the sockets' group if it is missing. Refuses to create a custom one."""
    with contextlib.suppress(KeyError):
        grp.getgrnam(name or "root")
        return []
    if name != GROUP:
        raise FailedPrecondition(f"there is no group {name}, which --group in {SETTINGS} names: create it")
    return [Step("create", f"the group {GROUP}", partial(run, "groupadd", "--system", GROUP))]


def _kernel_steps(*, forwarding: bool) -> list[Step]:
    """Returns the steps that write and apply the kernel's modules and sysctl settings, if they differ."""
    modules = packaged("swarmlet.modules")
    sysctl = packaged("swarmlet.sysctl") + (_FORWARDING_COMMENT + _FORWARDING_SETTING if forwarding else "")
    steps = _write_steps(_differing({_MODULES: modules, _SYSCTL: sysctl}))
    if steps:
        names = [line for line in modules.splitlines() if not line.startswith("#")]
        # The modules first: one of the settings is theirs.
        load = partial(run, "modprobe", "--all", *names)
        apply = partial(run, "sysctl", "--ignore", f"--load={_SYSCTL}")
        steps.append(Step("load", "the kernel's modules", load, is_optional=True))
        steps.append(Step("apply", "the kernel's settings", apply, is_optional=True))
    return steps


def _manual_steps(manual: Mapping[str, str]) -> list[Step]:
    """Returns the step that updates the man pages and shell completions, if any differ."""
    desired = {SHARE / name: text for name, text in manual.items()}
    changed, outdated = _differing(desired), _installed_man_pages() - desired.keys()

    def write() -> None:
        for path in outdated:
            path.unlink()
        for path, text in changed.items():
            _make_parents(path)
            path.write_text(text, encoding="utf-8")

    what = f"man pages and completions to {SHARE}"
    return [Step("write", what, write, is_optional=True)] if changed or outdated else []


def _installed_man_pages() -> set[Path]:
    return {path for name in ("swarmlet.1", "swarmlet-*.1") for path in (SHARE / "man/man1").glob(name)}


def _differing(files: Mapping[Path, str]) -> dict[Path, str]:
    """Returns the files whose text on disk differs from the desired text."""
    return {path: text for path, text in files.items() if _read_text(path) != text}


def _write_steps(files: Mapping[Path, str]) -> list[Step]:
    def write(path: Path, text: str) -> None:
        _make_parents(path)
        replace_file(path, [text.encode()], mode=0o755 if text.startswith("#!") else 0o644)

    return [Step("write", str(path), partial(write, path, text)) for path, text in files.items()]


def _make_parents(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)


def _remove(*paths: Path) -> None:
    """Deletes the files, and the systemd drop-in directories that become empty."""
    for path in paths:
        path.unlink()
        if path.parent.name.endswith((".service.d", ".socket.d", ".slice.d")):
            with contextlib.suppress(OSError):
                path.parent.rmdir()


def _remove_sockets(sockets: list[Path]) -> None:
    """Removes the sockets, which also ends a socket holder. The first is the daemon's own."""
    local = sockets[0]
    shutil.rmtree(task_socket_beside(local).parent, ignore_errors=True)
    for path in (*filter(Path.is_socket, sockets), *local.parent.glob(f"{local.name}.*")):
        path.unlink()
    if local.parent.name == "swarmlet":
        with contextlib.suppress(OSError):
            local.parent.rmdir()
    # The engine would wait for a plugin whose socket is left.
    for directory in _ENGINE_PLUGINS:
        _remove(*directory.glob("swarmlet.*"), *directory.glob("swarmlet-ipam.*"))


def _read_text(path: Path) -> str:
    """Returns the file's text; empty if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
