"""What every example must survive, on three hosts and under load, with the commands of its README."""

import itertools
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from swarmlet.lab import router_image
from swarmlet.lab.cluster import Lab
from tests import cli_runner, docker_client, documentation
from tests.engine.engine import EngineMissing
from tests.examples.images import EXAMPLES
from tests.network import traefik
from tests.network.backup_lab import running_site

NODES = ("manager1", "manager2", "manager3")
BUILDER = NODES[0]
"""Its engine stands in for that of the user's computer."""
WAIT_SECONDS = 600.0
"""Only a test that fails waits this long."""
_PAUSE_SECONDS = 0.4
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_TLS.check_hostname, _TLS.verify_mode = False, ssl.CERT_NONE


class Unanswered(Exception):
    """The application has not acknowledged a request."""


class Example:
    """A copy of an example's folder on a lab, and a client of its application."""

    name = domain = typed = ""
    """Its folder, the name of its route, and what the user types when the README's commands ask."""
    database = ""
    """The service whose host is lost."""
    backed_up = ()
    timeout_seconds = 10

    def __init__(self, lab, directory):
        self.lab, self.directory, self.folder = lab, directory, directory / self.name
        self.hosts = Lab.load(lab.directory)
        self.live = list(NODES)
        self.acknowledged = {}
        """When each write began and ended, by its name."""
        self._numbers, self._began = itertools.count(), time.monotonic()
        try:
            self._client = docker_client.install(directory, self._engine_url(BUILDER))
        except EngineMissing as reason:
            pytest.skip(str(reason))
        shutil.copytree(EXAMPLES / self.name, self.folder, ignore=shutil.ignore_patterns(".env", "secrets"))

    # ---- what each example has its own way of ----------------------------

    def load_images(self):
        raise NotImplementedError

    def install(self):
        """Does what is left to do after the first deployment."""

    def change(self):
        """Edits the files for a second release."""
        raise NotImplementedError

    def is_changed(self):
        """Whether the second release runs, in every service."""
        raise NotImplementedError

    def damage(self):
        """Edits the files for a release that fails, and returns words that the failure must show."""
        raise NotImplementedError

    def write(self, name):
        """Stores a row, and an upload if the application has those. Raises Unanswered."""
        raise NotImplementedError

    def rows(self):
        """Returns the path of each row's upload, by the row's name. Raises Unanswered."""
        raise NotImplementedError

    def data_host(self):
        (task,) = self.lab.tasks(self.database)
        return task["Node"]

    def check_without_host(self):
        """Runs while the host is down."""

    # ---- the user's tools ------------------------------------------------

    def load(self, name, image, nodes=NODES):
        def load_on(node):
            subprocess.run(
                image.import_command(name), env=self.environment(node), check=True, stdout=subprocess.DEVNULL
            )

        side_by_side(load_on, nodes)

    def load_router(self):
        router_image.write(traefik.program(), file := self.directory / "traefik.tar")
        load = ("--", "docker", "load", "-i", str(file))
        side_by_side(lambda node: self.lab.swarmlet("lab", "exec", node, *load, timeout=WAIT_SECONDS), NODES)
        self.lab.swarmlet("swarm", "update", "--router-image", traefik.IMAGE)

    def environment(self, engine=BUILDER):
        return os.environ | {
            **self._client,
            "PATH": f"{Path(sys.executable).parent}:{self.directory / 'bin'}:{os.environ['PATH']}",
            "SWARMLET_HOST": self.hosts.layout.node(self.live[0]).host,
            "DOCKER_HOST": self._engine_url(engine),
        }

    def _engine_url(self, node):
        return f"unix://{self.lab.directory / node / 'docker.sock'}"

    def readme(self, language="sh"):
        blocks = documentation.blocks(self.folder / "README.md")
        return [block.text for block in blocks if block.language == language]

    def shell(self, script):
        # In a session without a terminal, so that a question for a password is answered from the input.
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.folder,
            env=self.environment(),
            input=self.typed,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=WAIT_SECONDS,
            start_new_session=True,
        )
        self.note(done.stdout)
        assert done.returncode == 0
        return done.stdout

    def compose(self, *words, fails=False):
        if words[0] == "up":
            docker_client.keep_images(self.environment())
        words = ("compose", "--project-directory", str(self.folder), *words)
        done = cli_runner.run(words, environment=self.environment(), timeout=WAIT_SECONDS)
        self.note(output := done.stdout + done.stderr)
        assert (done.returncode != 0) == fails
        return output

    def up(self, fails=False):
        return self.compose("up", "--pull", "never", fails=fails)

    def edit(self, path, old, new):
        text = (self.folder / path).read_text()
        assert old in text
        (self.folder / path).write_text(text.replace(old, new))

    def power_off(self, node):
        self.live.remove(node)
        self.lab.host = self.hosts.layout.node(self.live[0]).host
        self.lab.lab("kill", node)

    def power_on(self, node):
        self.lab.lab("start", node)
        self.live.append(node)

    def connect(self, address):
        connection = HTTPConnection(self.domain)
        connection.sock = _TLS.wrap_socket(
            socket.create_connection((address, 443), self.timeout_seconds), server_hostname=self.domain
        )
        return connection

    def request(self, path, body=None, headers=None, status=200):
        """Asks one of the live hosts, and returns the response's text. Raises Unanswered."""
        live = list(self.live)
        node = self.hosts.layout.node(live[next(self._numbers) % len(live)])
        try:
            with closing(self.connect(node.address)) as connection:
                connection.request("GET" if body is None else "POST", path, body, headers or {})
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, HTTPException) as error:
            raise Unanswered(f"{path}: {error!r}") from error
        if response.status != status:
            raise Unanswered(f"{path}: {response.status} {text[:500]}")
        return text

    def until(self, response, what):
        """Returns the first true response. Requests without an answer are repeated."""
        errors = [""]

        def answered():
            try:
                return response()
            except Unanswered as error:
                errors[0] = str(error)
                return None

        try:
            return self.lab.until(answered, what, timeout=WAIT_SECONDS / 2)
        except AssertionError as error:
            error.add_note(errors[0])
            raise

    # ---- load, and its count ---------------------------------------------

    def write_one(self):
        name, began = f"row{next(self._numbers)}", time.monotonic()
        self.write(name)
        self.acknowledged[name] = (began, time.monotonic())
        return name

    @contextmanager
    def writing(self):
        done = threading.Event()

        def write():
            while not done.wait(_PAUSE_SECONDS):
                try:
                    self.write_one()
                except Unanswered as error:
                    self.note(f"not acknowledged: {str(error).splitlines()[0]:.100}")

        with ThreadPoolExecutor() as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                done.set()
            writer.result()

    def wait_for_write(self):
        """Returns the seconds until the load had a write acknowledged that it began from now on."""
        now = time.monotonic()
        ends = self.until(
            lambda: [end for began, end in list(self.acknowledged.values()) if began > now], "a write"
        )
        return ends[0] - now

    def check(self, step, names=None, uploads=False):
        """Asserts that these writes are stored, by default all that were acknowledged. Returns all rows."""
        names = set(self.acknowledged) if names is None else names
        rows = self.until(self.rows, "the rows")
        assert names and names - rows.keys() == set(), f"rows were lost: {step}"
        if uploads:
            paths = {name: rows[name] for name in names if rows[name]}
            contents = side_by_side(lambda path: self.until(lambda: self.request(path), path), paths.values())
            assert contents == list(paths), f"uploads were lost: {step}"
        self.note(f"{step}: all of {len(names)} writes are there")
        return rows

    def note(self, text):
        sys.stdout.write(f"[{time.monotonic() - self._began:5.1f} s] {text}\n")


def side_by_side(work, items):
    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(work, items))


@contextmanager
def running(kind, directory):
    """Yields the example on a new lab that has its images and a backup repository."""
    with running_site(directory, "--managers", str(len(NODES))) as site:
        example = kind(site.lab, directory)
        try:
            example.load_images()
        except EngineMissing as reason:
            pytest.skip(str(reason))
        example.note("the images are loaded")
        yield example


def live_through(example):
    deploy(example)
    with example.writing():
        change(example)
        fail_and_roll_back(example)
        saved = back_up(example)
        lose_host(example)
    restore(example, saved)


def deploy(example):
    steps = example.readme()[0].replace(".example.com", ".test")
    output = example.shell(steps.replace("compose up", "compose up --pull never"))
    assert not re.search("^WARNING|can destroy", output, re.MULTILINE)
    example.install()
    example.check("deployed", {example.until(example.write_one, "a write")})
    assert not example.until(lambda: [example.is_changed()], "an answer")[0]


def change(example):
    example.change()
    example.up()
    example.wait_for_write()
    example.check("changed")
    example.until(example.is_changed, "the second release")


def fail_and_roll_back(example):
    reason = example.damage()
    output = example.up(fails=True)
    assert reason in output and "rollback" in output
    example.compose("rollback")
    example.wait_for_write()
    example.check("rolled back")
    example.until(example.is_changed, "the second release")


def back_up(example):
    """Returns the writes that the backup must have."""
    saved = set(example.acknowledged)
    example.shell(f"swarmlet backup now {' '.join(example.backed_up)}")
    example.wait_for_write()
    return saved


def lose_host(example):
    example.power_off(lost := example.data_host())
    example.check_without_host()
    example.power_on(lost)
    example.wait_for_write()


def restore(example, saved):
    late = example.until(example.write_one, "a write")
    example.check("a host was lost", uploads=True)
    example.shell(example.readme()[-1])
    assert late not in example.check("restored", saved, uploads=True)
    example.check("written again", {example.until(example.write_one, "a write")}, uploads=True)
