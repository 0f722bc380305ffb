"""A user who reaches a lab over SSH."""

import getpass
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

from tests import cli_runner
from tests.sshd import Laptop, Link, make_key, running_sshd


class User(Laptop):
    def __init__(self, directory, lab):
        self.key = make_key(directory / "key")
        super().__init__(directory, self.key)
        self.lab = lab
        self.port = 0

    def url(self, node="manager1", port=0):
        path = self.lab.directory / node / "swarmlet.sock"
        return f"ssh://{getpass.getuser()}@127.0.0.1:{port or self.port}{path}"

    def swarmlet(self, *words, stdin="", status=0, **variables):
        done = cli_runner.run(words, environment={**self.environment, **variables}, stdin=stdin, timeout=120)
        assert done.returncode == status and "Traceback" not in done.stderr, done
        return done.stderr if status == 1 else done.stdout

    @contextmanager
    def running(self, *words, hosts="", **streams):
        command = [sys.executable, "-m", "swarmlet", "-H", hosts or self.url(), *words]
        streams = streams or {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(command, env=self.environment, text=True, **streams) as process:
            try:
                yield process
            finally:
                process.kill()

    @contextmanager
    def other_server(self, name, *settings):
        with running_sshd(self.directory / name, self.key, *settings) as port:
            self.trust("127.0.0.1", port)
            yield port

    @contextmanager
    def link_to(self, node, *, is_trusted=True):
        """Yields a link to a server whose users get that node's daemon."""
        directory = Path(tempfile.mkdtemp(dir=self.directory)) / "sshd"
        daemon = f"SWARMLET_HOST={self.lab.directory / node / 'swarmlet.sock'}"
        with running_sshd(directory, self.key, variables=daemon) as port, closing(Link(port)) as link:
            if is_trusted:
                self.trust("127.0.0.1", link.port)
            yield link

    def logins(self):
        return (self.directory / "sshd/log").read_text().count("Accepted publickey")


def urls_of(*links):
    return ",".join(f"ssh://127.0.0.1:{link.port}" for link in links)
