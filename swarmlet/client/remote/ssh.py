"""Runs the system's `ssh`, with one shared connection per host.

`cli.delegation` uses it too, so it imports nothing slow.
"""

import os
import stat
from _socket import AF_UNIX, socket, socketpair
from zlib import crc32

SCHEME = "ssh://"
FAILED = 255
"""The exit status of ssh for its own errors."""
ATTEMPT_DELAY_SECONDS = 0.5
"""For how long a host may be silent before the next one is tried as well."""
silent_urls: set[str] = set()
"""Hosts that `cli.delegation` has already waited that long for."""

_OPTIONS = (
    "ControlMaster=auto",
    "ControlPersist=10m",
    "ConnectTimeout=10",
    "ServerAliveInterval=3",
    "ServerAliveCountMax=3",
    # A user's settings for this host may be meant for a login shell.
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
)
_RUNTIME_DIRECTORY_LENGTH_MAX = 16
"""A socket's path has at most 103 characters on macOS, and ssh needs most of them."""


class Destination:
    """`ssh://[user@]host[:port][/socket]`; the scheme may be left out."""

    def __init__(self, text: str) -> None:
        """Parses an ssh URL. Raises ValueError with the reason."""
        authority, _, path = text.removeprefix(SCHEME).partition("/")
        self.user, at, host_and_port = authority.rpartition("@")
        if host_and_port.startswith("[") and "]" in host_and_port:
            self.host, _, rest = host_and_port[1:].partition("]")
            extra, colon, self.port = rest.partition(":")
        else:
            extra, (self.host, colon, self.port) = "", host_and_port.partition(":")
        self.socket = f"/{path}" if path else ""
        if ":" in self.user:
            raise ValueError("a password cannot be a part of it: use a key, or let ssh ask")
        is_port = self.port.isascii() and self.port.isdecimal() and 0 < int(self.port[:6]) < 65536
        if (
            extra
            or not _is_word(self.host, "._-:")
            or (at and not _is_word(self.user, "._-@"))
            or (colon and not is_port)
            or (path and not _is_word(self.socket, "._-/"))
        ):
            raise ValueError("want ssh://[user@]host[:port][/path/to/socket]")

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.user}{'@' if self.user else ''}{host}{':' if self.port else ''}{self.port}"

    @property
    def url(self) -> str:
        return f"{SCHEME}{self}{self.socket}"

    @property
    def dial_command(self) -> str:
        """The command for the host's shell that connects standard input and output to the daemon."""
        return f"swarmlet system dial-stdio {self.socket}".rstrip()

    def command(self, *options: str, run: str = "") -> list[str]:
        """The command line of ssh; `run` is for the host's shell. Raises OSError."""
        # %C stands for the host, port and user that the SSH configuration makes of the name.
        settings = (f'ControlPath="{_control_directory()}/{self._socket_prefix}%C"', *_OPTIONS)
        words = ["ssh", "-T", *options, *(f"-o{setting}" for setting in settings)]
        words += ["-l", self.user] if self.user else []
        words += ["-p", self.port] if self.port else []
        return [*words, "--", self.host, *filter(None, [run])]

    def is_shared(self) -> bool:
        """Whether a shared connection is open. Raises OSError."""
        directory = _control_directory()
        for name in os.listdir(directory):  # noqa: PTH208 - pathlib is slow to import
            if name.startswith(self._socket_prefix):
                probe = socket(AF_UNIX)
                try:
                    if probe.connect_ex(f"{directory}/{name}") == 0:
                        return True
                finally:
                    probe.close()
        return False

    def spawn(self, *options: str, run: str = "", stdio: int, errors: int | None = None) -> int:
        """Starts a session on the shared connection, and returns its pid. Raises OSError."""
        files: list[tuple[int, int, int] | tuple[int, int, str, int, int]] = [
            (os.POSIX_SPAWN_DUP2, stdio, 0),
            (os.POSIX_SPAWN_DUP2, stdio, 1),
            (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)
            if errors is None
            else (os.POSIX_SPAWN_DUP2, errors, 2),
        ]
        words = self.command("-oBatchMode=yes", *options, run=run)
        # In a process group of its own: Ctrl-C is for the command, which may still need the connection.
        return os.posix_spawnp("ssh", words, os.environ, file_actions=files, setpgroup=0)

    def open(self, run: str, errors: int | None = None) -> tuple[socket, int]:
        """Starts `run` on the host. Returns a socket for its input and output, and the pid of ssh."""
        ours, theirs = socketpair()
        try:
            return ours, self.spawn(run=run, stdio=theirs.fileno(), errors=errors)
        except OSError:
            ours.close()
            raise
        finally:
            theirs.close()

    @property
    def _socket_prefix(self) -> str:
        return f"{crc32(str(self).encode()):08x}"


def _is_word(text: str, punctuation: str) -> bool:
    """Whether the text is a plain name, without special meaning to ssh or a shell."""
    is_plain = all(char.isalnum() or char in punctuation for char in text)
    return is_plain and text.isascii() and 0 < len(text) < 256 and text[0] != "-"


def _control_directory() -> str:
    """Returns the directory of ssh's control sockets, creating it if needed.

    Raises OSError if others have access: they could use the connections.
    """
    parent = os.environ.get("XDG_RUNTIME_DIR", "")
    if not 0 < len(parent) <= _RUNTIME_DIRECTORY_LENGTH_MAX or not os.access(parent, os.W_OK):
        parent = "/tmp"
    directory = f"{parent}/swarmlet-ssh-{os.geteuid()}"
    os.makedirs(directory, mode=0o700, exist_ok=True)  # noqa: PTH103
    directory_status = os.lstat(directory)
    if (
        not stat.S_ISDIR(directory_status.st_mode)
        or directory_status.st_uid != os.geteuid()
        or directory_status.st_mode & 0o077
    ):
        raise PermissionError(f"{directory} is not private: remove it, or set XDG_RUNTIME_DIR")
    return directory
