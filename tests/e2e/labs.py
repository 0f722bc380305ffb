"""Labs of real daemons, driven by the command line as a user types it."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, cast

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.client.client import Address
from swarmlet.client.errors import CliError
from swarmlet.lab import cluster, layout
from swarmlet.runtime import tmpfs_owner
from swarmlet.transport.ttrpc.blocking import BlockingChannel, CallFailed, StatusCode
from swarmlet.util import syscalls
from tests import cli_runner, debians, lab_logs
from tests.engine.engine import EngineMissing, root_file_system

COMMAND_TIMEOUT_SECONDS = 90.0
SLEEPER = ("none", "sleep", "3600")
_WEB = Path(__file__).parents[2] / "swarmlet" / "lab" / "web.py"


def web_command(port: int) -> tuple[str, ...]:
    """Image and command of a service that answers HTTP."""
    return ("web", "python3", str(_WEB), "{{.Task.Address}}", str(port))


class NoLeader(AssertionError):
    """A command failed because its manager knows no leader, as for a moment after a failure."""


@dataclass
class Commands:
    """`swarmlet ...` against one lab. Unless told otherwise, a command must succeed."""

    directory: Path
    host: str = ""

    def swarmlet(
        self,
        *words: str,
        node: str = "",
        stdin: str = "",
        fails: bool = False,
        errors: bool = False,
        timeout: float = COMMAND_TIMEOUT_SECONDS,
    ) -> str:
        """Runs a command and returns its stdout, followed by its stderr with `fails` or `errors`."""
        host = self.host if not node else f"unix://{self.directory / node / 'swarmlet.sock'}"
        environment = {**os.environ, "SWARMLET_LAB_DIR": str(self.directory), "SWARMLET_HOST": host}
        # `running_lab` has chosen the root, which may be none.
        environment.pop(debians.VARIABLE, None)
        done = self._run(words, environment, stdin, timeout)
        output = f"swarmlet {' '.join(words)}: status {done.returncode}\n{done.stdout}{done.stderr}"
        if done.returncode != 0 and not fails and "The swarm does not have a leader" in done.stderr:
            raise NoLeader(output)
        assert (done.returncode != 0) == fails, output
        assert "Traceback" not in done.stderr, output
        return done.stdout + done.stderr if fails or errors else done.stdout

    def _run(
        self, words: Sequence[str], environment: dict[str, str], stdin: str, timeout: float
    ) -> subprocess.CompletedProcess[str]:
        return cli_runner.run(words, environment=environment, stdin=stdin, timeout=timeout)

    def lab(self, *words: str, fails: bool = False) -> str:
        return self.swarmlet("lab", *words, fails=fails)

    def shell(self, node: str, script: str) -> str:
        """Runs a shell script on a host of the lab, and returns its output."""
        return self.lab("exec", node, "--", "sh", "-c", script).strip()

    def binary(self, *words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Runs a command with binary input and output, without checking its exit status."""
        command = [sys.executable, "-m", "swarmlet", "-H", self.host, *words]
        return subprocess.run(command, input=stdin, capture_output=True, timeout=120, check=False)

    def kill_daemon(self, node: str, number: int = signal.SIGKILL) -> None:
        """Signals the daemon and waits until its last thread has ended. The node's tasks keep running."""
        for pid in cluster.Lab.load(self.directory).daemon_pids(node):
            with suppress(ProcessLookupError), os.fdopen(syscalls.pidfd_open(pid)) as process:
                os.kill(pid, number)
                assert wait([process], COMMAND_TIMEOUT_SECONDS), f"the daemon of {node} does not end"

    def channel(self, node: str) -> grpc.Channel:
        """Returns a gRPC channel to the node's daemon, which is much faster than starting a command."""
        return cast(grpc.Channel, BlockingChannel(self.directory / node / "swarmlet.sock"))

    def rows(self, *words: str, node: str = "") -> list[dict[str, Any]]:
        """The objects that a listing prints with `--format json`."""
        return [
            json.loads(line) for line in self.swarmlet(*words, "--format", "json", node=node).splitlines()
        ]

    def status(self) -> dict[str, dict[str, Any]]:
        return {node["name"]: node for node in json.loads(self.lab("status", "--format", "json"))["nodes"]}

    def leader(self) -> str:
        return self.until(
            lambda: next((name for name, node in self.status().items() if node["leader"]), ""), "a leader"
        )

    def use_live_manager(self) -> None:
        self.host = self.lab("env").strip().removeprefix("export SWARMLET_HOST=")

    def recover_nodes(self) -> None:
        """Starts, resumes and reconnects all nodes that need it."""
        ways = {"killed": "start", "paused": "resume", "cut": "heal"}
        for name, node in self.status().items():
            if node["state"] in ways:
                self.lab(ways[node["state"]], name)
        for name, node in self.status().items():
            if node["role"] == "manager":
                self.until(lambda name=name: all(map(is_well, self.nodes(name))), f"all well for {name}")  # type: ignore[misc]
        self.use_live_manager()

    def nodes(self, manager: str) -> Sequence[pb.Node]:
        """All nodes as this manager sees them, which after a failure may learn later of a new leader."""
        return ControlStub(self.channel(manager)).ListNodes(pb.ListNodesRequest()).nodes

    def errors(self, service: str) -> str:
        """The errors of the service's ended tasks. For others, that column says what they wait for."""
        ended = ("Failed", "Rejected", "Shutdown", "Complete")
        tasks = self.tasks(service, running=False)
        return "\n".join(
            row["Error"] for row in tasks if row["Error"] and row["CurrentState"].startswith(ended)
        )

    def tasks(self, service: str, *, running: bool = True) -> list[dict[str, Any]]:
        """Returns the rows of `service ps`; with `running`, only tasks that run and should run."""
        rows = self.rows("service", "ps", "--no-trunc", service)
        if not running:
            return rows
        return [
            row
            for row in rows
            if row["DesiredState"] == "Running" and row["CurrentState"].startswith("Running")
        ]

    def replicas(self, service: str) -> str:
        return next(str(row["Replicas"]) for row in self.rows("service", "ls") if row["Name"] == service)

    def create(self, name: str, *words: str, replicas: int = 1) -> None:
        """Creates a service with no restart delay, and a short update monitor and grace period."""
        count = () if "--mode=global" in words else ("--replicas", str(replicas))
        self.swarmlet(
            # The images of tests are in no registry.
            *("service", "create", "--no-resolve-image", "--name", name, *count),
            *("--restart-delay", "0s", "--update-monitor", "500ms", "--stop-grace-period", "1s"),
            *(words or SLEEPER),
        )

    @staticmethod
    def until[T](response: Callable[[], T], what: str, *, timeout: float = 45.0) -> T:
        """Polls `response` and returns its first truthy result. Fails after `timeout`, naming `what`.

        Use that result instead of querying again, since the state may change. It sleeps about two thirds of
        the time, to leave CPU to the daemons. An unavailable daemon or a missing leader is retried.
        """
        deadline = time.monotonic() + timeout
        while True:
            refusal: Exception | None = None
            requested = time.monotonic()
            try:
                if found := response():
                    return found
            except CallFailed as error:
                if error.code() is not StatusCode.UNAVAILABLE:
                    raise
                refusal = error
            except NoLeader as error:
                refusal = error
            if time.monotonic() > deadline:
                raise AssertionError(f"after {timeout:.0f} s still not: {what}") from refusal
            time.sleep(max(0.1, min(1.0, 2 * (time.monotonic() - requested))))


def is_well(node: pb.Node) -> bool:
    return (
        node.status.state == pb.NODE_STATE_READY
        and node.manager_status.reachability != pb.REACHABILITY_UNREACHABLE
    )


@contextmanager
def running_lab(
    *options: str, runtime: str = "process", debian: str = "", location: str = "/tmp"
) -> Iterator[Commands]:
    """A lab in a short path (unix sockets); nothing of it is left afterwards.

    With `--hosts` they run the release `debian`, by default the current one. Skips where there can be none.
    """
    if "--hosts" in options:
        try:
            options = (*options, *debians.lab_options(debian))
        except SwarmletError as reason:
            pytest.skip(str(reason))
    parent = Path(tempfile.mkdtemp(prefix="swe2e-", dir=location))
    commands = Commands(parent / "lab")
    lab_logs.running.add(commands.directory)
    try:
        commands.swarmlet("lab", "up", "--runtime", runtime, *options, timeout=2 * COMMAND_TIMEOUT_SECONDS)
        commands.use_live_manager()
        yield commands
    except AssertionError as error:
        # A lab that the test itself has started is gone by the time of the report.
        for title, lines in lab_logs.sections():
            error.add_note(f"{title}\n{lines}")
        raise
    finally:
        lab_logs.running.discard(commands.directory)
        if cluster.traces(commands.directory):
            cluster.down(commands.directory)
        left = cluster.traces(commands.directory)
        shutil.rmtree(parent, ignore_errors=True)
    assert left == []


@contextmanager
def running_hosts(*options: str, images: Sequence[str], debian: str = "") -> Iterator[Commands]:
    """A lab of hosts, whose engines have busybox under these names. Skips where there can be none."""
    with tempfile.NamedTemporaryFile(suffix=".tar") as file:
        try:
            Path(file.name).write_bytes(root_file_system())
        except EngineMissing as reason:
            pytest.skip(str(reason))
        with running_lab(*options, "--hosts", runtime="docker", debian=debian) as commands:
            for image in images:
                commands.lab("image", "load", file.name, "--name", image)
            yield commands


@pytest.fixture
def short_tmp() -> Iterator[Path]:
    """A directory whose path leaves room for unix sockets."""
    parent = Path(tempfile.mkdtemp(prefix="swe2e-", dir="/tmp"))
    yield parent
    shutil.rmtree(parent, ignore_errors=True)


@pytest.fixture
def daemons(short_tmp: Path) -> Iterator[Daemons]:
    """Daemons outside of any lab, on free addresses."""
    started = Daemons(short_tmp)
    yield started
    started.end()


def daemon_answers(host: str) -> bool:
    try:
        Address.parse(host).check()
    except CliError:
        return False
    return True


class Daemons:
    """Starts bare `swarmlet daemon`s; ends what is left of them, and their tasks."""

    def __init__(self, directory: Path, workers: int = 0) -> None:
        self.directory = directory
        plan = layout.plan(directory, managers=3, workers=workers, runtime="process")
        self.nodes = {node.name: node for node in plan.nodes}
        self._processes: list[subprocess.Popen[str]] = []
        self._by_name: dict[str, subprocess.Popen[str]] = {}

    def start(
        self,
        name: str,
        *,
        state_of: str = "",
        socket: Path | None = None,
        flags: Sequence[str] = (),
        build: Path | None = None,
    ) -> subprocess.Popen[str]:
        """Starts a daemon. `state_of` selects another node's state directory, and `build` other code."""
        node = self.nodes[name]
        node.directory.mkdir(exist_ok=True)
        words = [*cluster.daemon_command(node, "process"), *flags]
        if state_of:
            words[words.index("--state-dir") + 1] = str(self.nodes[state_of].state_dir)
        if socket is not None:
            words[words.index("--socket") + 1] = str(socket)
        environment = {
            **os.environ,
            layout.LAB_VARIABLE: str(self.directory),
            layout.NODE_VARIABLE: str(node.directory),
            **self._environment(name, build),
        }
        process = self._spawn(name, words, environment)
        self._processes.append(process)
        self._by_name[name] = process
        return process

    def _spawn(self, name: str, words: Sequence[str], environment: dict[str, str]) -> subprocess.Popen[str]:
        return subprocess.Popen(
            words,
            env=environment,
            stderr=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )

    def _environment(self, name: str, build: Path | None) -> dict[str, str]:
        return {} if build is None else {"PYTHONPATH": str(build)}

    def ready(self, name: str, *, flags: Sequence[str] = (), build: Path | None = None) -> Commands:
        """Starts a daemon, waits until its socket responds, and returns its command line."""
        process = self.start(name, flags=flags, build=build)
        commands = Commands(self.directory, host=self.nodes[name].host)
        commands.until(
            lambda: daemon_answers(self.nodes[name].host) or process.poll() is not None,
            "a daemon that listens",
        )
        assert process.poll() is None, process.communicate()[1]
        return commands

    def pid(self, name: str) -> int:
        return self._by_name[name].pid

    def kill(self, name: str) -> None:
        """Ends the daemon as a crash would; its tasks run on."""
        self._by_name[name].kill()
        self._by_name[name].wait()

    def lose_power(self) -> None:
        """Ends all daemons and their tasks."""
        cluster.end_processes(self.directory)
        # A dying daemon's socket accepts connections until its last thread has gone.
        for name in self._by_name:
            self.kill(name)

    def stop(self, name: str) -> int:
        """Stops the daemon with SIGTERM, and returns its exit status."""
        self._by_name[name].terminate()
        return self._by_name[name].wait(COMMAND_TIMEOUT_SECONDS)

    def log(self, name: str) -> str:
        """Returns the stderr of the node's latest daemon, which must have ended."""
        stderr = self._by_name[name].stderr
        assert stderr is not None
        return stderr.read()

    def end(self) -> None:
        while self._processes:
            process = self._processes.pop()
            process.kill()
            if process.stderr is not None:
                process.stderr.close()
            process.wait()
        for node in self.nodes.values():
            tmpfs_owner.remove_all(node.state_dir)
        cluster.clear(self.directory)
