"""The installer's inputs and paths, and how it runs the host's programs."""

import shlex
import socket
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.api.errors import FailedPrecondition
from swarmlet.node.sockets.local import NOWHERE, docker_socket_of, task_socket_beside

PROGRAM: Final = Path("/usr/local/bin/swarmlet")
SETTINGS: Final = Path("/etc/default/swarmlet")
GROUP: Final = "swarmlet"
DOCKER_SOCKET: Final = Path("/run/docker.sock")
MOVED_ENGINE_SOCKET: Final = Path("/run/docker-engine.sock")
SEARCH_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin"


@dataclass(frozen=True)
class DaemonFlags:
    """The flags that the service starts the daemon with, and their values as far as they matter here."""

    words: tuple[str, ...]
    socket: Path
    docker_socket: str
    group: str
    state_dir: Path
    runtime: str
    docker_host: str

    @property
    def sockets(self) -> list[Path]:
        """The paths of all sockets that the daemon listens on, its own first."""
        if self.docker_socket == NOWHERE:
            return [self.socket]
        docker = docker_socket_of(self.socket, self.docker_socket)
        return [self.socket, docker, task_socket_beside(self.socket)]


class Step(NamedTuple):
    verb: str
    """As in "would write"; `done` has the past tense."""
    what: str
    run: Callable[[], object]
    """Raises FailedPrecondition or OSError."""
    is_optional: bool = False
    """Whether the daemon works without it, so that its failure is only a warning."""

    @property
    def done(self) -> str:
        """The step in the past tense, such as "Wrote /etc/default/swarmlet", for the user."""
        irregular = {"write": "wrote", "stop": "stopped", "apply": "applied"}
        return f"{irregular.get(self.verb, self.verb.removesuffix('e') + 'ed').capitalize()} {self.what}"


def packaged(name: str) -> str:
    """The text of a file in `files/`."""
    return (resources.files(__package__) / "files" / name).read_text()


def settings() -> dict[str, str]:
    """The variables in /etc/default/swarmlet. Raises FailedPrecondition."""
    try:
        words = shlex.split(SETTINGS.read_text(), comments=True)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise FailedPrecondition(f"cannot read {SETTINGS}: {error}") from error
    return dict(word.partition("=")[::2] for word in words)


def run(*command: str) -> str:
    """Runs the command, and returns its output. Raises FailedPrecondition with its errors if it fails."""
    try:
        # Without the user's environment: an init script would pass DOCKER_HOST and the like to the daemon.
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            env={"PATH": SEARCH_PATH, "LANG": "C.UTF-8"},
            cwd="/",
            check=False,
        )
    except OSError as error:
        raise FailedPrecondition(f"cannot run {command[0]}: {error.strerror}") from error
    if result.returncode != 0:
        raise FailedPrecondition(f"{shlex.join(command)} failed: {(result.stderr or result.stdout).strip()}")
    return result.stdout


def succeeds(*command: str) -> bool:
    try:
        run(*command)
    except FailedPrecondition:
        return False
    return True


def answers(path: Path) -> bool:
    """Whether a process listens on the Unix socket at `path`."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0
