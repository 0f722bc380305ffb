"""Runs the real `docker` program against a lab."""

import json
import os
import subprocess
from pathlib import Path

from swarmlet.lab import layout
from tests.docker_recorder import DOCKER
from tests.e2e.labs import Commands

COMMAND_TIMEOUT_SECONDS = 90


class Docker:
    """`docker ...` against the lab's socket. Unless told otherwise, a command must succeed."""

    def __init__(self, commands: Commands, home: Path) -> None:
        (line,) = commands.lab("env", "--docker").splitlines()
        name, _, host = line.removeprefix("export ").partition("=")
        self._environment = {**os.environ, name: host, "DOCKER_CONFIG": str(home)}
        self._home = home
        self.commands = commands

    def at(self, node: str) -> Docker:
        """Returns a client that uses the socket of `node`."""
        other = Docker(self.commands, self._home)
        path = layout.load(self.commands.directory).node(node).docker_socket
        other._environment["DOCKER_HOST"] = f"unix://{path}"
        return other

    def discovered(self, label: str, directory: Path) -> set[str]:
        """Returns the values of a label, such as `node_id`, that Prometheus's service discovery finds."""
        role = f"{label.partition('_')[0]}s"
        file = directory / f"{role}.json"
        sd = {"host": self._environment["DOCKER_HOST"], "role": role}
        file.write_text(json.dumps({"scrape_configs": [{"job_name": "x", "dockerswarm_sd_configs": [sd]}]}))
        command = ["promtool", "check", "service-discovery", "--timeout=2s", str(file), "x"]
        output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        return {
            target["discoveredLabels"][f"__meta_dockerswarm_{label}"]
            for target in json.loads(output or "null") or ()
        }

    def __call__(self, *words: str, stdin: str = "", fails: bool = False, cwd: Path | None = None) -> str:
        done = subprocess.run(
            [DOCKER, *words],
            input=stdin,
            capture_output=True,
            text=True,
            env=self._environment,
            cwd=cwd,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        output = f"docker {' '.join(words)}: status {done.returncode}\n{done.stdout}{done.stderr}"
        assert (done.returncode != 0) == fails, output
        return done.stdout + done.stderr if fails else done.stdout
