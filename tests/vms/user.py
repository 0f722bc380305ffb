"""The user of a lab of virtual machines, in a network namespace that has only its loopback interface."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmlet.lab import cluster, example, pidfiles, processes
from tests.deploy.wheels import copy_downloads

WEB = f"http://127.0.0.1:{example.PUBLISHED_PORT}/"
WAIT_SECONDS = 900
NODES = ["manager1", "manager2", "manager3"]


class User:
    """Somebody on a computer without a network."""

    poll_seconds = 10.0
    """Each look starts Python, and takes processor time from emulated machines."""

    def __init__(self, home: Path, namespace_pid: int, uid: int) -> None:
        self.home = home
        self.lab = home / ".local/state/swarmlet/lab"
        self.prefix = [
            *("nsenter", f"--net=/proc/{namespace_pid}/ns/net"),
            *("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"),
            *(
                "env",
                "-i",
                f"HOME={home}",
                f"SWARMLET_DOWNLOADS={home}/downloads",
                "LANG=C.UTF-8",
                f"PATH={Path(sys.executable).parent}:/usr/bin:/bin",
            ),
        ]

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        """Types a line into a shell that is connected to the lab, if there is one."""
        connected = (
            f'eval "$(swarmlet lab env 2>/dev/null)"; {line}' if line.startswith("swarmlet ") else line
        )
        return subprocess.run(
            [*self.prefix, "sh", "-c", line if line.startswith("swarmlet lab ") else connected],
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def run(self, line: str) -> str:
        done = self.attempt(line)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def on(self, name: str, script: str) -> str:
        """Runs a shell script on a machine, and returns its output."""
        return self.run(f"swarmlet lab exec {name} -- sh -ec {shlex.quote(script)}")

    def status(self) -> dict:
        return json.loads(self.run("swarmlet lab status --format json"))

    def node(self, state: str = "Ready") -> str:
        """The last node in this state that does not lead."""
        return [n["name"] for n in self.status()["nodes"] if n["state"] == state and not n["leader"]][-1]

    def until(self, holds, what: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not holds():
            assert time.monotonic() < deadline, f"waited for {what}: {self.status()}"
            time.sleep(self.poll_seconds)

    def until_served_by(self, nodes: list[str]) -> None:
        """Waits until exactly these nodes are Ready and take the requests, and the service answers."""

        def holds() -> bool:
            status = self.status()
            ready = [node["name"] for node in status["nodes"] if node["state"] == "Ready"]
            return ready == nodes and [port["nodes"] for port in status["ports"]] == [nodes]

        self.until(holds, f"only {nodes} to serve")
        self.until(lambda: "version 2" in self.attempt(f"curl -sm 30 {WEB}").stdout, "an answer")

    def until_down(self, name: str) -> None:
        """Waits until another manager sees the node as Down."""
        (host, *_) = (node["host"] for node in self.status()["nodes"] if node["name"] != name)
        line = f"swarmlet -H {host} node inspect --format '{{{{.Status.State}}}}' {name}"
        self.until(lambda: self.attempt(line).stdout == "down\n", f"{name} to be Down")

    def reboot(self) -> None:
        """Ends all processes of the lab at once, as a reboot of the computer does."""
        processes.kill_all(lambda: pidfiles.find_all(self.lab))

    def kill_forwarder(self) -> None:
        (pid,) = pidfiles.find(self.lab, self.lab / "vms/forwarder")
        os.kill(pid, signal.SIGKILL)
        self.until(lambda: processes.state(pid) in ("", "Z"), "the forwarder's end")

    def assert_stopped(self) -> None:
        assert pidfiles.find_all(self.lab) == frozenset()
        self.until(lambda: self.run("ss -Hltn") == "", "all ports to be free")
        for line in ("swarmlet lab status", "swarmlet lab env", "swarmlet lab up --vms"):
            assert "stopped; `swarmlet lab start` starts it" in self.attempt(line).stderr


@contextmanager
def user_without_network(uid: int) -> Iterator[User]:
    home = Path(tempfile.mkdtemp(prefix="swl-", dir="/tmp"))
    os.chown(home, uid, uid)
    copy_downloads(home / "downloads")
    holding = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(holding, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as namespace:
        assert namespace.stdout.readline() == b"up\n"
        made = User(home, namespace.pid, uid)
        try:
            yield made
        finally:
            cluster.clear(made.lab)
            shutil.rmtree(home)
