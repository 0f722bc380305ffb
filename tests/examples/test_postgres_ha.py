"""examples/postgres-ha with the real PostgreSQL, Patroni, etcd and restic."""

import json
from http.client import HTTPConnection

import pytest

from tests.examples import images, story

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(2400)]

PORT = 8080
APPLICATION = """
import http.server, os, pathlib, psycopg2

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        password = pathlib.Path("/run/secrets/app_password").read_text().strip()
        connection = psycopg2.connect(os.environ["DATABASE"], password=password)
        with connection, connection.cursor() as cursor:
            cursor.execute(self.rfile.read(int(self.headers["Content-Length"])).decode())
            rows = cursor.fetchall() if cursor.description else []
        connection.close()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(" ".join(row[0] for row in rows).encode())

http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
"""Runs the SQL that is posted to it, and answers after the commit."""


class Patroni(story.Example):
    name, backed_up = "postgres-ha", ("pg_db",)

    def load_images(self):
        image = images.postgres_on_debian(self.folder / "image/Dockerfile")
        self.load("postgres:17-trixie", image, [story.BUILDER])

    def install(self):
        """Adds an application to the file, as the README says."""
        service = {
            "build": "image",
            "image": "pg-member",
            "command": ["python3", "-c", APPLICATION],
            "init": True,
            "environment": {"DATABASE": self.readme("text")[0].strip()},
            "secrets": ["app_password"],
            "ports": [{"target": PORT, "published": PORT, "mode": "host"}],
            "deploy": {"mode": "global"},
        }
        self.edit("compose.yaml", "\nservices:\n", f"\nservices:\n  app: {json.dumps(service)}\n")
        self.up()
        self.until(lambda: [self.request("/", "CREATE TABLE IF NOT EXISTS rows (name text)")], "the table")

    def up(self, fails=False):
        self.until(self.is_whole, "three members")
        return self.compose("up", "--pull", "never", "--wait-timeout", "40s" if fails else "5m", fails=fails)

    def connect(self, address):
        return HTTPConnection(address, PORT, timeout=self.timeout_seconds)

    def change(self):
        self.edit("patroni.yml", "  pg_hba:", "  parameters: {work_mem: 5MB}\n  pg_hba:")

    def is_changed(self):
        return self.request("/", "SHOW work_mem") == "5MB" and self.is_whole()

    def damage(self):
        self.edit("patroni.yml", "listen: 0.0.0.0:5432", "listen: 0.0.0.0:port")
        return "invalid literal"

    def write(self, name):
        self.request("/", f"INSERT INTO rows VALUES ('{name}')")

    def rows(self):
        return dict.fromkeys(self.request("/", "SELECT name FROM rows").split(), "")

    def members(self):
        listed = self.lab.swarmlet("service", "exec", "pg_db", "patronictl", "list", "--format", "json")
        return json.loads(listed)

    def is_whole(self):
        states = sorted(member["State"] for member in self.members())
        return self.lab.replicas("pg_db").startswith("3/3") and states == [
            "running",
            "streaming",
            "streaming",
        ]

    def slot_of_primary(self):
        return next(member["Member"][-1] for member in self.members() if member["Role"] == "Leader")

    def data_host(self):
        name = f"pg_db.{self.slot_of_primary()}"
        return next(task["Node"] for task in self.lab.tasks("pg_db") if task["Name"].startswith(name))

    def check_without_host(self):
        self.note(f"writes are taken again {self.wait_for_write():.0f} s after the primary's host was lost")
        self.check("failed over")


def check_that_ports_are_closed(example):
    """The application reaches etcd's two ports and Patroni's, but has no certificate."""
    for place in ("etcd1:2379/version", "etcd1:2380/version", "db1:8008/patroni"):
        curl = f"curl -fsSk --http1.1 https://{place}"
        example.compose(
            "exec", "-T", "db", *curl.split(), "--cert", "/run/secrets/cert", "--key", "/run/secrets/key"
        )
        refusal = example.compose("exec", "-T", "app", *curl.split(), fails=True)
        assert "certificate" in refusal or "reset by peer" in refusal or "Broken pipe" in refusal
        example.compose("exec", "-T", "app", "curl", "-fsS", f"http://{place}", fails=True)


def test_nothing_acknowledged_is_lost(tmp_path):
    with story.running(Patroni, tmp_path) as example:
        story.live_through(example)
        check_that_ports_are_closed(example)
