"""A stack whose service `db` is a PostgreSQL with a pinned volume, and assertions about its rows."""

import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.lab.cluster import Lab
from tests.e2e.labs import Commands
from tests.engine.engine import EngineMissing
from tests.network import postgres

IMAGE = "postgres-test:1"
PSQL = "psql -h 127.0.0.1 -U postgres -q -v ON_ERROR_STOP=1"
WAIT_SECONDS = 240.0
"""Only a test that fails waits this long."""


def load_image(lab, clients=()):
    """Gives every host IMAGE, with these of PostgreSQL's programs. Skips the test without PostgreSQL."""
    with tempfile.NamedTemporaryFile(suffix=".tar") as file:
        try:
            postgres.write_image(Path(file.name), clients)
        except EngineMissing as reason:
            pytest.skip(str(reason))
        Lab.load(lab.directory).load_image(Path(file.name), IMAGE)


@dataclass
class PostgresStack:
    lab: Commands
    writer: postgres.Writer
    name: str = "shop"

    def deploy(self, text):
        """Deploys a stack file, in which PROGRAMS stands for the directory of PostgreSQL's programs."""
        text = text.replace("PROGRAMS", str(postgres.programs()))
        words = ("stack", "deploy", "--resolve-image", "never", "-c", "-", self.name)
        self.lab.swarmlet(*words, stdin=text, timeout=WAIT_SECONDS)

    def until(self, response, what):
        return self.lab.until(response, what, timeout=WAIT_SECONDS)

    def inside(self, service, script, fails=False):
        return self.lab.swarmlet("service", "exec", service, "sh", "-c", script, fails=fails).strip()

    def node_of(self, service):
        (task,) = self.until(lambda: self.lab.tasks(service), f"a task of {service}")
        return task["Node"]

    def copies(self, volume="", column="Claim"):
        """Returns a column of `volume ls` by node, by default for the database's volume."""
        volume = volume or f"{self.name}_data"
        template = "{{.Node}}={{." + column + "}}"
        listed = self.lab.swarmlet("volume", "ls", "-f", f"name={volume}", "--format", template)
        return dict(line.split("=") for line in listed.splitlines())

    def home(self):
        """Returns the node on which the database's volume is claimed."""
        (home,) = (node for node, claim in self.copies().items() if claim)
        return home

    def free_node(self, *, but=()):
        """A node that is not the volume's, and has no old copy."""
        taken = (self.home(), *but)
        node = next(name for name in self.lab.status() if name not in taken)
        if node in self.copies():
            self.lab.swarmlet("volume", "rm", "--node", node, f"{self.name}_data")
            self.until(lambda: node not in self.copies(), "the old copy gone")
        return node

    def stored_rows(self):
        answer = self.until(lambda: self.writer.query("select n from rows order by n"), "the rows")
        return [int(number) for number in answer.split()]

    def assert_no_row_is_lost(self):
        """Asserts that the client can still write, and that every acknowledged row is stored."""
        count = len(self.writer.acknowledged)
        self.until(lambda: len(self.writer.acknowledged) > count + 2, "new rows")
        acknowledged = set(self.writer.acknowledged)
        assert acknowledged - set(self.stored_rows()) == set()

    def assert_serves_all_rows_on(self, node):
        self.assert_no_row_is_lost()
        assert self.node_of(f"{self.name}_db") == node == self.home()

    def assert_waits(self, reason):
        """The database runs nowhere, and `service ps` gives this reason."""
        service = f"{self.name}_db"
        self.until(lambda: reason in self.lab.swarmlet("service", "ps", "--no-trunc", service), reason)
        assert self.lab.tasks(service) == []
