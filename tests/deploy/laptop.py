"""A computer with nothing but Swarmlet and ssh, and the servers that it reaches."""

import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmlet import version
from tests.deploy.machines import Machines
from tests.deploy.wheels import build_wheel
from tests.documentation import ROOT
from tests.released import sources
from tests.sshd import Laptop

# The machines share their kernel with this one.
SHARED_KERNEL = "--no-kernel-settings"


class Client(Laptop):
    def __init__(self, directory: Path, machines: Machines) -> None:
        super().__init__(directory, machines.key)
        self.machines = machines
        self.program = self.install("installed")

    def install(self, name: str, number: str = "") -> Path:
        """Installs a copy of the checkout, with its own version or as `number`. Returns the program."""
        site = self._make_environment(name)
        shutil.copytree(ROOT / "swarmlet", site / "swarmlet")
        number = number or version.current()
        (site / f"swarmlet-{number}.dist-info").mkdir()
        (site / f"swarmlet-{number}.dist-info/METADATA").write_text(f"Name: swarmlet\nVersion: {number}\n")
        program = self.directory / name / "bin/swarmlet"
        program.write_text(f"#!{program.with_name('python')}\nfrom swarmlet.__main__ import main\nmain()\n")
        program.chmod(0o755)
        return program

    def install_release(self, commit: str) -> Path:
        """Installs an earlier release from its wheel, and returns the program."""
        home = self.directory / commit
        if home.exists():
            return home / "bin/swarmlet"
        self._make_environment(commit)
        sources.extract(commit, home / "source")
        pip = [sys.executable, "-m", "pip", "--python", home / "bin/python", "install", "-q", "--no-compile"]
        subprocess.run([*pip, "--no-deps", "--no-index", build_wheel(home, home / "source")], check=True)
        return home / "bin/swarmlet"

    def _make_environment(self, name: str) -> Path:
        """Returns its site-packages. The dependencies are this environment's: installing them is slow."""
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", self.directory / name], check=True)
        (site,) = (self.directory / name).glob("lib/*/site-packages")
        packages = "\n".join(path for path in sys.path if Path(path).name == "site-packages")
        (site / "dependencies.pth").write_text(packages)
        return site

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
