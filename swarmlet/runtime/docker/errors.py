"""Turns an engine's error into that of a task, which begins with the cause, and shows no password.

Each program between a task and the kernel adds its own prefix to the error that it received.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.runtime.base import TaskFailed, TaskInterrupted, TaskRejected
from swarmlet.runtime.docker.api.connection import EngineRefused, EngineUnavailable

_WRAPPINGS = re.compile(
    r"""
    Error\ response\ from\ daemon:\ |
    starting\ container\ failed:\ |
    # the engine
    failed\ to\ create\ task\ for\ container:\ |
    failed\ to\ set\ up\ container\ networking:\ |
    driver\ failed\ programming\ external\ connectivity\ on\ endpoint\ \S+\ \([0-9a-f]+\):\ |
    invalid\ mount\ config\ for\ type\ "\w+":\ |
    # containerd
    rpc\ error:\ code\ =\ \w+\ desc\ =\ |
    failed\ to\ (?:create|start)\ (?:containerd\ )?(?:shim\ task|shim|task):\ |
    OCI\ runtime\ \w+\ failed:\ |
    # runc and its likes, old and new
    (?:runc|crun|kata-runtime|runsc)?\ ?(?:create|start|run|exec)\ failed:\ |
    \w+\.go:\d+:\ |
    unable\ to\ start\ container\ process:\ |
    starting\ container\ process\ caused:?\ |
    (?:error\ during\ )?container\ init(?:\ caused)?:?\ |
    exec:\ (?=\\*")
    """,
    re.VERBOSE,
)
_UNKNOWN = ": unknown"
"""What containerd appends to an error for which it has no code."""


_PASSWORD = re.compile(r"\b(pass(?:word2?)?|secret)=(?:,,|[^,])*")
"""As in the options of CIFS and Ceph mounts, where a doubled comma is part of the value."""


@contextmanager
def engine_errors(refused: type[TaskRejected] | type[TaskFailed], prefix: str = "") -> Iterator[None]:
    """Turns the engine's errors into errors of the task: `refused` if the request was wrong (status 4xx)."""
    try:
        yield
    except EngineUnavailable as error:
        raise TaskInterrupted(str(error)) from error
    except EngineRefused as error:
        kind = TaskFailed if error.status >= 500 else refused
        raise kind(cause_first(prefix + without_passwords(str(error)))) from error
    except OSError as error:
        raise TaskFailed(f"cannot write the task's files: {error}") from error


def without_passwords(text: str) -> str:
    """Masks passwords: the error of a failed mount repeats the volume's options, and viewers may read it."""
    return _PASSWORD.sub(_masked, text) if "failed to mount" in text else text


def _masked(match: re.Match[str]) -> str:
    """Replaces a matched password with asterisks, and keeps the error's cause if that follows it."""
    # After the last option comes the cause.
    _, separator, cause = match[0].rpartition(": ")
    return f"{match[1]}=********{separator}{cause if separator else ''}"


def cause_first(text: str) -> str:
    """Reorders an error so that its innermost cause comes first, and the wrapping prefixes in parentheses."""
    cause = text
    while True:
        if match := _WRAPPINGS.match(cause):
            cause = cause[match.end() :]
        elif cause.startswith('"') and cause.endswith('"') and '\\"' in cause:
            # Old versions quote the error that they received, and escape the quotes in it.
            cause = re.sub(r"\\(.)", r"\1", cause[1:-1])
        elif cause.endswith(_UNKNOWN):
            cause = cause.removesuffix(_UNKNOWN)
        else:
            break
    if not cause or cause == text:
        return text
    wrapping = text.removesuffix(_UNKNOWN).removesuffix(cause).rstrip(": ")
    return f"{cause} ({wrapping})" if wrapping else cause
