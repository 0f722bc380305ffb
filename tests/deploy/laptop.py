"""A computer with nothing but Swarmlet and ssh, and the servers that it reaches."""

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmlet.install import wheels
from tests.deploy.machines import Machines
from tests.sshd import Laptop

# The machines share their kernel with this one.
SHARED_KERNEL = "--no-kernel-settings"


class Client(Laptop):
    def __init__(self, directory: Path, machines: Machines) -> None:
        super().__init__(directory, machines.key)
        self.machines = machines
        self.program = self.install("installed", wheels.own_wheel())

    def install(self, name: str, wheel: wheels.Wheel) -> Path:
        """Returns the program. The dependencies are this environment's: installing them takes a minute."""
        home = self.directory / name
        (self.directory / wheel.name).write_bytes(wheel.content)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", home], check=True)
        pip = [sys.executable, "-m", "pip", "--python", home / "bin/python", "install", "-q", "--no-compile"]
        subprocess.run([*pip, "--no-deps", "--no-index", self.directory / wheel.name], check=True)
        packages = "\n".join(path for path in sys.path if Path(path).name == "site-packages")
        (next(home.glob("lib/*/site-packages")) / "dependencies.pth").write_text(packages)
        return home / "bin/swarmlet"

    def boot(self, *names: str) -> None:
        """New machines, whose keys this user knows, and which reach no package index."""
        self.machines.boot(*names)
        for name in names:
            self.trust(self.machines.address(name))
            self.sh(name, "printf '[global]\\nno-index = true\\n' >>/etc/pip.conf")

    def add_user(self, name: str, user: str) -> None:
        self.sh(name, f"useradd -m -p '*' {user}; cp -r /root/.ssh ~{user}; chown -R {user} ~{user}")

    def sh(self, name: str, script: str, stdin: bytes = b"") -> str:
        return self.machines.run(name, "sh", "-ec", f"cd /; {script}", stdin=stdin).strip()

    def start(self, line: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [self.program, *shlex.split(line)],
            env=self.environment,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def swarmlet(self, line: str, status: int = 0) -> str:
        """All that the command prints."""
        with self.start(line) as command:
            output = command.communicate()[0]
        print(f"$ swarmlet {line}\n{output}", flush=True)  # noqa: T201 - shown if the test fails
        assert command.returncode == status and "Traceback" not in output, output
        return output


@contextmanager
def client_of(machines: Machines) -> Iterator[Client]:
    with tempfile.TemporaryDirectory(prefix="s", dir="/tmp") as name:
        client = Client(Path(name), machines)
        try:
            yield client
        finally:
            client.disconnect()
