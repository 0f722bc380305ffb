"""Settings of this machine's Docker Engine that its API does not report, or not to every user.

They are read where the engine reads them, so that nothing has to be configured twice. Blocking. What this
user may not read counts as not set.
"""

import ipaddress
import json
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

DIRECTORY: Final = Path("/etc/docker")
PID_FILE: Final = Path("/var/run/docker.pid")
UNIT_DIRECTORY: Final = Path("/etc/systemd/system/docker.service.d")
_PROXY_SETTINGS = ("http-proxy", "https-proxy", "no-proxy")


class EngineSettings:
    """The flags of the engine's process, and its configuration file."""

    def __init__(self, directory: Path | None = None) -> None:
        self._process = _engine_process()
        self._argv = _read(self._process / "cmdline").split("\0") if self._process else []
        path = next(_flag(self._argv, "config-file"), None) or (directory or DIRECTORY) / "daemon.json"
        try:
            config = json.loads(_read(Path(path)))
        except ValueError:
            config = None  # for the engine to complain of
        self._config: dict[str, Any] = config if isinstance(config, dict) else {}

    def values(self, key: str, flag: str) -> list[str]:
        """Returns a list setting: the values of its flag, and those of its key in the file."""
        entries = self._config.get(key)
        all_values = [*_flag(self._argv, flag), *(entries if isinstance(entries, list) else ())]
        return [entry for entry in all_values if isinstance(entry, str)]

    def cgroup_parent(self) -> str | None:
        """Returns the control group for containers: empty for the default, None if no engine was found."""
        if self._process is None:
            return None
        return str(next(_flag(self._argv, "cgroup-parent"), None) or self._config.get("cgroup-parent") or "")

    def nameservers(self) -> list[str]:
        """The addresses that containers use in place of the host's name servers; usually none."""
        addresses = []
        for entry in (part for value in self.values("dns", "dns") for part in value.split(",")):
            with suppress(ValueError):
                addresses.append(str(ipaddress.ip_address(entry)))
        return addresses

    def proxies(self) -> dict[str, str]:
        """Returns the engine's proxy settings, under the keys "http", "https" and "no" where set."""
        configured = self._config.get("proxies")
        environment = self._environment()
        proxy_settings = {}
        for name in _PROXY_SETTINGS:
            variable = name.replace("-", "_")
            value = (
                next(_flag(self._argv, name), None)
                or (configured.get(name) if isinstance(configured, dict) else None)
                or environment.get(variable.upper())
                or environment.get(variable)
            )
            if value:
                proxy_settings[name.removesuffix("-proxy")] = str(value)
        return proxy_settings

    def _environment(self) -> dict[str, str]:
        """Returns the engine's environment, or else its unit's if the process's own cannot be read."""
        entries = _read(self._process / "environ").split("\0") if self._process else []
        return dict(entry.partition("=")[::2] for entry in (entries if any(entries) else _unit_environment()))


def _engine_process() -> Path | None:
    """Returns the /proc directory of the running dockerd, if any."""
    pid = _read(PID_FILE).strip()
    process = Path("/proc", pid)
    return process if pid.isdecimal() and "dockerd" in _read(process / "cmdline").partition("\0")[0] else None


def _unit_environment() -> Iterator[str]:
    """Yields the NAME=VALUE entries in the systemd drop-in files of docker.service."""
    for path in sorted(UNIT_DIRECTORY.glob("*.conf")):
        for line in _read(path).replace("\\\n", " ").splitlines():
            key, _, value = line.partition("=")
            if key.strip() == "Environment":
                with suppress(ValueError):
                    yield from shlex.split(value.replace("%%", "%"))


def _flag(argv: Sequence[str], name: str) -> Iterator[str]:
    """Yields each value of the flag `--name` in `argv`."""
    for word, following in pairwise([*argv, ""]):
        flag, equals, value = word.partition("=")
        if flag == f"--{name}":
            yield value if equals else following


def _read(path: Path) -> str:
    """Returns the file's text; empty if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return ""
