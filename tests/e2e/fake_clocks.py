"""Real daemons whose wall clocks differ, and can be stepped while they run: libfaketime gives each its own.

The monotonic clock stays the machine's, as it does when NTP steps a host. gRPC's TLS obeys the fake clock,
and so do the commands that are typed on a node. Import the fixture `hosts` to use them.
"""

import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from swarmlet.lab import processes
from tests.e2e.labs import Commands, Daemons, daemon_answers, is_well
from tests.released.sources import ROOT

MANAGERS = ("manager1", "manager2", "manager3")
WITH_WORKERS = ("manager1", "worker1", "worker2")

_LIBRARY = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
# libfaketime 0.9.10 breaks sleeps until a time of the monotonic clock, which `time.sleep` uses.
_SITE = "import select, time\ntime.sleep = lambda seconds: select.select([], [], [], seconds) and None\n"


@pytest.fixture
def hosts(short_tmp: Path) -> Iterator[Hosts]:
    if _LIBRARY is None:
        pytest.skip("needs Debian's package faketime")
    made = Hosts(short_tmp)
    yield made
    for name, node in made.nodes.items():
        if node.log.exists():
            # Shown only if the test has failed.
            sys.stdout.write(f"---- {name}\n{made.log(name)[-8000:]}\n")
    made.end()
    _remove_shared_memory()


def _remove_shared_memory() -> None:
    """Removes the files that libfaketime has made for ended processes: it cleans up only in `exit`."""
    for path in Path("/dev/shm").glob("*faketime_s[eh]m_*"):
        if not Path("/proc", path.name.rpartition("_")[2]).exists():
            with suppress(FileNotFoundError, PermissionError):
                path.unlink()


@dataclass
class HostCommands(Commands):
    """Commands that are typed on one host, and see its clock."""

    environment: dict[str, str] = field(default_factory=dict)

    def _run(
        self, words: Sequence[str], environment: dict[str, str], stdin: str, timeout: float
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "swarmlet", *words],
            env=environment | self.environment,
            cwd=self.directory,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )


class Hosts(Daemons):
    """The hosts of MANAGERS and WITH_WORKERS, each with its own clock. All begin off, at the right time."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, workers=2)
        (directory / "site").mkdir()
        (directory / "site" / "sitecustomize.py").write_text(_SITE)
        self._builds: dict[str, Path | None] = {}
        self.set_clock(timedelta(0), *self.nodes)

    def set_clock(self, offset: timedelta, *names: str) -> None:
        """Sets these hosts' clocks to the machine's plus `offset`, also while their daemons run."""
        for name in names:
            written = self.directory / "clock.new"
            written.write_text(f"{int(offset.total_seconds()):+d}\n")
            written.rename(self.directory / f"{name}.clock")

    def set_year_1970(self, *names: str) -> None:
        self.set_clock(timedelta(seconds=100 - time.time()), *names)

    def on(self, name: str) -> HostCommands:
        """The command line of this host."""
        environment = self._environment(name, self._builds.get(name))
        return HostCommands(self.directory, self.nodes[name].host, environment)

    def boot(self, *names: str, build: Path | None = None) -> None:
        """Starts their daemons, and waits until these answer. `build` has another release's package."""
        if build is not None:
            # Python imports only the first such module, and the release has its own.
            with (build / "sitecustomize.py").open("a") as site:
                site.write(_SITE)
        for name in names:
            self._builds[name] = build
            self.start(name, flags=("--dashboard-addr", "none"), build=build)
        for name in names:
            self._wait_for(name)

    def power_off(self, *names: str) -> None:
        """Ends their daemons and tasks, as a power cut does."""
        for name in names:
            self._by_name[name].kill()
        for name in names:
            self._by_name[name].wait()
            processes.kill_all(partial(processes.marked, self.nodes[name].marker))

    def form(self, names: Sequence[str], *flags: str, build: Path | None = None) -> HostCommands:
        """Boots these hosts and makes a swarm of them, with `flags` for `swarm init`. Returns the first."""
        self.boot(*names, build=build)
        first = self.on(names[0])
        first.swarmlet("swarm", "init", "--dispatcher-heartbeat", "2s", "--election-timeout", "2s", *flags)
        for name in names[1:]:
            self.join(name, names[0])
        self.until_ready(names)
        return first

    def join(self, name: str, manager: str, *, role: str = "", fails: bool = False) -> str:
        """Joins with a token, by default in the role that the host's name says. Returns all output."""
        token = self.on(manager).swarmlet("swarm", "join-token", "-q", role or self.nodes[name].role).strip()
        words = ("swarm", "join", "--token", token, self.nodes[manager].cluster_address)
        return self.on(name).swarmlet(*words, fails=fails, errors=True)

    def until_ready(self, names: Sequence[str], timeout: float = 90.0) -> None:
        """Waits until these nodes are Ready and reachable, as the first of them sees it."""
        commands = self.on(names[0])

        def well() -> set[str]:
            return {node.description.hostname for node in commands.nodes(names[0]) if is_well(node)}

        commands.until(lambda: well() >= set(names), f"{', '.join(names)} are well", timeout=timeout)

    def log(self, name: str) -> str:
        """Returns the log of this host's daemon, across restarts."""
        return self.nodes[name].log.read_text()

    def _wait_for(self, name: str) -> None:
        process = self._by_name[name]
        Commands.until(
            lambda: daemon_answers(self.nodes[name].host) or process.poll() is not None,
            "a daemon that listens",
            timeout=90,
        )
        assert process.poll() is None, self.log(name)

    def _spawn(self, name: str, words: Sequence[str], environment: dict[str, str]) -> subprocess.Popen[str]:
        # Not into a pipe, which would fill up. Python looks for packages in the current folder first.
        with self.nodes[name].log.open("a") as log:
            return subprocess.Popen(
                words,
                env=environment,
                cwd=self.directory,
                stdout=log,
                stderr=log,
                text=True,
                start_new_session=True,
            )

    def _environment(self, name: str, build: Path | None) -> dict[str, str]:
        return {
            "PYTHONPATH": f"{build or ROOT}:{self.directory / 'site'}",
            "LD_PRELOAD": str(_LIBRARY),
            "FAKETIME_TIMESTAMP_FILE": str(self.directory / f"{name}.clock"),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            # Otherwise, waits on condition variables end at once or never.
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
            "TZ": "UTC",
        }
