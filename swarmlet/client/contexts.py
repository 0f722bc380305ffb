"""Which daemon a command talks to: this machine's at its default paths, or that of a context's hosts.

A context is a file with one host per line, which is the user's. The managers that it has learned are in
another file, which can be deleted at any time. `cli.delegation` reads both, so this imports nothing slow.
"""

import os
lazy from collections.abc import Mapping, Sequence
lazy from pathlib import Path

lazy from swarmlet.util.files import replace_file

DEFAULT = "default"
"""The context of this machine's own daemon. It always exists."""
CURRENT_FILE = "current-context"
_REMOVED = "-"


class Learned:
    """The swarm's details that a context has learned and cached, such as its managers."""

    def __init__(
        self, cluster_id: str = "", managers: Mapping[str, str] | None = None, removed: Sequence[str] = ()
    ) -> None:
        self.cluster_id = cluster_id
        self.managers = dict(managers or {})
        """Node ids by URL, also for the user's hosts."""
        self.removed = list(removed)
        """The user's hosts that have been managers, and no longer are."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Learned) and vars(self) == vars(other)


def choose(host: str, context: str, environment: Mapping[str, str]) -> tuple[str, str]:
    """Returns the comma-separated hosts to connect to, and the name of their context, if any.

    `host` and `context` are the flags. Raises ValueError with the text for the user.
    """
    host = host or ("" if context else environment.get("SWARMLET_HOST", ""))
    if host:
        return host, ""
    name = context or current(environment)
    hosts = hosts_of(name)
    if not hosts:
        raise ValueError(f'context "{name}" does not exist: see "swarmlet context ls"')
    return ",".join(hosts), name


def current(environment: Mapping[str, str]) -> str:
    """Returns the name of the context in use: SWARMLET_CONTEXT, or else the selected one."""
    return environment.get("SWARMLET_CONTEXT") or selected()


def selected() -> str:
    """The context of the last `context use`. Raises ValueError."""
    return "".join(_read_config_file(CURRENT_FILE)) or DEFAULT


def hosts_of(name: str) -> list[str]:
    """Returns the hosts that the user gave a context; empty if it does not exist. Raises ValueError."""
    check_name(name)
    return [default_host()] if name == DEFAULT else _read_config_file(f"contexts/{name}")


def current_hosts_of(name: str) -> list[str]:
    """Returns a context's given and learned hosts, without former managers. Raises ValueError."""
    learned_managers = learned(name)
    return [
        url
        for url in dict.fromkeys([*hosts_of(name), *learned_managers.managers])
        if url not in learned_managers.removed
    ]


def learned(name: str) -> Learned:
    """Returns what was learned of the context's managers.

    Empty also if the user has replaced all of the context's hosts since. Raises ValueError.
    """
    configured_hosts = hosts_of(name)
    header, *lines = [line.split() for line in _read_config_file(f"learned/{name}")] or [[""]]
    if name == DEFAULT or set(configured_hosts).isdisjoint(header[1:]):
        return Learned()
    deleted = set(header[1:]) - set(configured_hosts)
    entries = {words[0]: words[1] for words in lines if len(words) == 2 and words[0] not in deleted}
    managers = {url: node_id for url, node_id in entries.items() if node_id != _REMOVED}
    return Learned(header[0], managers, [url for url in entries if url not in managers])


def save_learned(name: str, learned_managers: Learned) -> None:
    """Stores what was learned of the context's managers. Raises ValueError or OSError."""
    entries = {**learned_managers.managers, **dict.fromkeys(learned_managers.removed, _REMOVED)}
    _write_config_file(
        f"learned/{name}",
        [" ".join([learned_managers.cluster_id, *hosts_of(name)]), *map(" ".join, entries.items())],
    )


def forget_learned(name: str) -> None:
    """Deletes a context's learned managers, as its host may now be in another swarm. Raises OSError."""
    if os.access(path := f"{config_dir()}/learned/{name}", os.F_OK):
        os.unlink(path)  # noqa: PTH108


def names() -> list[str]:
    """Returns the names of all contexts, the default first."""
    try:
        file_names = os.listdir(f"{config_dir()}/contexts")  # noqa: PTH208 - pathlib is slow to import
    except OSError:
        file_names = []
    return [DEFAULT, *sorted(name for name in file_names if _is_context_name(name) and name != DEFAULT)]


def save(name: str, hosts: Sequence[str]) -> None:
    """Stores a context. Raises ValueError or OSError."""
    check_name(name)
    _write_config_file(f"contexts/{name}", hosts)


def select(name: str) -> None:
    """Makes the context the current one. Raises OSError."""
    _write_config_file(CURRENT_FILE, [name])


def remove(name: str) -> None:
    """Removes a context. Raises ValueError or OSError."""
    if selected() == name:
        select(DEFAULT)
    forget_learned(name)
    os.unlink(f"{config_dir()}/contexts/{name}")  # noqa: PTH108


def check_name(name: str) -> None:
    if not _is_context_name(name):
        raise ValueError(
            f'invalid context name "{name}": use at most 100 letters, digits and "_.+-", '
            "and begin with a letter or digit"
        )


def default_host() -> str:
    """The default socket, in the form that `--host` takes."""
    if os.geteuid() == 0:
        return "unix:///run/swarmlet/swarmlet.sock"
    # Never below /tmp: another user could listen there first.
    return f"unix://{os.environ.get('XDG_RUNTIME_DIR') or default_state_dir()}/swarmlet.sock"


def config_dir() -> str:
    parent = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111
    return os.environ.get("SWARMLET_CONFIG") or f"{parent}/swarmlet"


def default_socket() -> Path:
    return Path(default_host().removeprefix("unix://"))


def default_state_dir() -> Path:
    if os.geteuid() != 0:
        return Path.home() / ".local" / "state" / "swarmlet"
    return Path("/var/lib/swarmlet")


def _is_context_name(name: str) -> bool:
    is_plain = name.isascii() and all(char.isalnum() or char in "_.+-" for char in name)
    return is_plain and name[:1].isalnum() and len(name) <= 100


def _read_config_file(name: str) -> list[str]:
    """Returns a config file's lines without comments and blank lines; empty if the file is missing."""
    path = f"{config_dir()}/{name}"
    try:
        with open(path, "rb") as file:  # noqa: PTH123
            lines = os.fsdecode(file.read().removeprefix(b"\xef\xbb\xbf")).splitlines()
        # A comment begins its line, or follows a blank.
        return [text for line in lines if (text := f" {line}".expandtabs().partition(" #")[0].strip())]
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        # As after `su` without a login, where HOME is still another user's.
        if name == CURRENT_FILE and isinstance(error, PermissionError) and not os.access(path, os.F_OK):
            return []
        raise ValueError(f"cannot read {path}: {error.strerror}") from None


def _write_config_file(name: str, lines: Sequence[str]) -> None:
    path = Path(config_dir(), name)
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, [os.fsencode(f"{line}\n") for line in lines])
