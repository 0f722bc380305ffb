"""Translates a task's spec into the program that the process runtime runs.

Called by the process runtime while it prepares a task. Options that need a container are refused
here with the reason, so that users do not rely on a confinement that does not exist.
"""

import grp
import os
import pwd
import resource
import shutil
import signal
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import structlog
from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.tasktemplates import expand, expand_container_spec
from swarmlet.rules.tasks.stop_settings import stop_signal
from swarmlet.runtime.base import TaskFailed, TaskRejected, TaskResources, rejected_if_invalid
from swarmlet.runtime.environment import secret_variables, task_variables
from swarmlet.runtime.process.health import HealthCheck
from swarmlet.runtime.process.supervisor import Credentials, Program

_log = structlog.get_logger(__name__)
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# A shell's exit codes, and Docker's.
_CANNOT_RUN = 126
_NOT_FOUND = 127
_WITHOUT_EFFECT = (
    "privileges", "init", "tty", "open_stdin", "read_only", "hosts", "dns_config", "sysctls",
    "capability_add", "capability_drop", "isolation",
)  # fmt: skip


def plan_program(
    task: pb.Task,
    resources: TaskResources,
    *,
    address: str,
    scratch: Path,
    files: Path | None,
    cgroups: Sequence[Path],
    environment: Mapping[str, str],
) -> Program:
    """Builds the task's command, environment and user. Raises TaskRejected. Blocking: it looks up users.

    `scratch` is where the program runs when the spec names no directory, `files` where its secrets are.
    """
    context = resources.template_context(task, address)
    with rejected_if_invalid():
        spec = expand_container_spec(task.spec.container_spec, context)
        # As for an engine, one empty word stands for no entrypoint.
        entrypoint = () if spec.command == [""] else spec.command
        command = [expand(word, context, "command") for word in (*entrypoint, *spec.args)]
    _refuse_mounts(spec)
    ignored = [name for name in _WITHOUT_EFFECT if _is_set(spec, name)]
    if ignored and not task.one_off:
        _log.warning("fields without effect in the process runtime", task_id=task.id, fields=ignored)
    if not command:
        raise TaskRejected(
            f"the process runtime needs a command: image {spec.image or '(none)'} is not used, "
            "give the program to run after it"
        )
    credentials = credentials_of(spec.user, spec.groups)
    variables = {
        "PATH": _PATH,
        "HOME": _home_of(credentials.uid if credentials else os.getuid()),
        "LANG": "C.UTF-8",
        "HOSTNAME": spec.hostname or resources.node_hostname,
        **({"TERM": "xterm"} if spec.tty and task.one_off else {}),
        **environment,
        **task_variables(
            task,
            resources,
            address=address,
            secrets_directory=str(files / "secrets") if files else "",
            configs_directory=str(files / "configs") if files else "",
        ),
        **(secret_variables(spec, lambda target: files / "secrets" / target.name) if files else {}),
        **dict(entry.partition("=")[::2] for entry in spec.env if "=" in entry),
    }
    # Raises TaskRejected if it is malformed.
    HealthCheck.from_spec(spec.healthcheck)
    return Program(
        command=command,
        environment=variables,
        working_directory=Path(spec.dir) if spec.dir else scratch,
        credentials=credentials,
        resource_limits=_resource_limits(spec.ulimits),
        cgroups=cgroups,
        oom_score_adjustment=spec.oom_score_adj,
    )


def startable(program: Program, node_hostname: str) -> Program:
    """The program with the path of its executable. Raises TaskRejected if it cannot start. Blocking."""
    directory, (name, *words) = program.working_directory, program.command
    if not directory.is_dir():
        raise TaskRejected(f"working directory {directory} does not exist on node {node_hostname}")
    return replace(program, command=[_executable(name, program.environment["PATH"], directory), *words])


def plan_command(program: Program, spec: pb.ExecSpec) -> Program:
    """A command with the environment and user of the task's `program`. Raises TaskFailed, TaskRejected.

    Blocking.
    """
    variables = {**program.environment, **dict(entry.partition("=")[::2] for entry in spec.env)}
    if spec.tty:
        variables.setdefault("TERM", "xterm")
    directory = Path(spec.dir) if spec.dir else program.working_directory
    if not directory.is_dir():
        raise TaskFailed(f"chdir to cwd ({directory}) failed: no such file or directory", _CANNOT_RUN)
    try:
        executable = _executable(spec.command[0], variables["PATH"], directory)
    except TaskRejected as error:
        is_denied = isinstance(error, _NotExecutable)
        raise TaskFailed(str(error), _CANNOT_RUN if is_denied else _NOT_FOUND) from None
    return replace(
        program,
        command=[executable, *spec.command[1:]],
        environment=variables,
        working_directory=directory,
        credentials=credentials_of(spec.user, ()) if spec.user else program.credentials,
    )


def stop_signal_of(task: pb.Task) -> signal.Signals:
    """Returns the stop signal, SIGTERM unless the task has another: `9`, `KILL` or `SIGKILL`.

    Raises TaskRejected.
    """
    text = stop_signal(task).strip().upper()
    if not text:
        return signal.SIGTERM
    try:
        return (
            signal.Signals(int(text))
            if text.isdecimal()
            else signal.Signals["SIG" + text.removeprefix("SIG")]
        )
    except KeyError, ValueError:
        raise TaskRejected(f"Invalid signal: {stop_signal(task)}") from None


def credentials_of(user: str, groups: Sequence[str]) -> Credentials | None:
    """Resolves a user and groups to ids.

    None for the daemon's own user. Raises TaskRejected for one that does not exist or is not allowed.
    """
    if not user and not groups:
        return None
    name, _, group = user.partition(":")
    uid, gid, login_groups = _resolve_user(name or str(os.getuid()))
    if group:
        gid = _resolve_gid(group)
    if uid == os.getuid() and gid == os.getgid() and not groups:
        return None
    if os.getuid() == 0:
        return Credentials(uid, gid, tuple(sorted({gid, *login_groups, *map(_resolve_gid, groups)})))
    raise TaskRejected(
        f"cannot run as user {user or name!r}: this node's daemon runs without root; "
        "run it as root or leave out --user and --group"
    )


def _resolve_user(name: str) -> tuple[int, int, list[int]]:
    """Resolves a user name or number to its uid, gid and supplementary groups. Raises TaskRejected."""
    try:
        entry = pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)
    except KeyError:
        if name.isdecimal():
            return int(name), 0, []
        raise TaskRejected(f"unable to find user {name}: no matching entries in passwd file") from None
    return entry.pw_uid, entry.pw_gid, os.getgrouplist(entry.pw_name, entry.pw_gid)


def _resolve_gid(name: str) -> int:
    if name.isdecimal():
        return int(name)
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        raise TaskRejected(f"unable to find group {name}: no matching entries in group file") from None


def _home_of(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_dir
    except KeyError:
        return "/"


class _NotExecutable(TaskRejected):
    """The permissions of a program, or of a directory on the way to it, forbid running it."""


def _executable(name: str, path: str, directory: Path) -> str:
    """Resolves a command through `path`, or checks it relative to `directory`. Raises TaskRejected."""
    if "/" not in name:
        if executable := shutil.which(name, path=path):
            return executable
        raise TaskRejected(f'exec: "{name}": executable file not found in $PATH')
    file = directory / name
    try:
        is_file = file.is_file()
    except PermissionError:  # of a directory on the way
        raise _NotExecutable(f'exec: "{name}": permission denied') from None
    if not is_file:
        raise TaskRejected(f'exec: "{name}": stat {name}: no such file or directory')
    if not os.access(file, os.X_OK):
        raise _NotExecutable(f'exec: "{name}": permission denied')
    return name


def _refuse_mounts(spec: pb.ContainerSpec) -> None:
    for mount in spec.mounts:
        kind = word_of(pb.MountType, mount.type)
        raise TaskRejected(
            f"the process runtime cannot mount {kind} {mount.source} at {mount.target}: its tasks see the "
            "node's own file system; use the path itself, or a node with the docker runtime"
        )


def _is_set(spec: pb.ContainerSpec, name: str) -> bool:
    """Whether the field has a non-empty value. Docker's client sends Init: false and an empty DNSConfig."""
    value = getattr(spec, name)
    return value.ByteSize() > 0 if isinstance(value, Message) else bool(value)


def _resource_limits(ulimits: Sequence[pb.Ulimit]) -> dict[int, tuple[int, int]]:
    limits = {}
    for ulimit in ulimits:
        number = getattr(resource, "RLIMIT_" + ulimit.name.upper(), None)
        if number is None:
            raise TaskRejected(f"invalid ulimit type: {ulimit.name}")
        limits[number] = (ulimit.soft, ulimit.hard)
    return limits
