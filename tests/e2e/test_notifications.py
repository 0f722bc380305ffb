"""A real swarm posts its problems, without a dashboard and across a change of leader."""

from __future__ import annotations

import json
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import docker
import pytest

from swarmlet.lab import layout
from tests.e2e.conftest import Commands

pytestmark = pytest.mark.timeout(240)


@pytest.fixture
def receiver():
    """The URL, and the problems that were posted to it."""
    problems = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            problems.extend(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["problems"])
            self.send_response(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/hushhush", problems
        server.shutdown()


def test_a_problem_is_posted_once_and_resolved_by_the_next_leader(lab: Commands, receiver) -> None:
    url, problems = receiver

    def statuses() -> list[str]:
        return [each["status"] for each in problems if "unplaceable" in each["title"]]

    lab.swarmlet("swarm", "update", "--notify", "-", stdin=f"{url}\n")
    try:
        socket = layout.load(lab.directory).nodes[0].docker_socket
        with closing(docker.APIClient(f"unix://{socket}", version="1.41")) as api:
            swarm = api.inspect_swarm()
            api.update_swarm(swarm["Version"]["Index"], swarm["Spec"])
            told = json.dumps([swarm, api.info()])
        create = ("service", "create", "--detach", "--no-resolve-image", "--name", "unplaceable")
        lab.swarmlet(*create, "--constraint", "node.labels.no==where", "none", "sleep", "3600")
        lab.until(statuses, "a post")
        leader = lab.leader()
        # This write follows the record of the post.
        lab.swarmlet("service", "update", "--detach", "--label-add", "a=b", "unplaceable")

        lab.lab("kill", leader)
        lab.use_live_manager()
        lab.swarmlet("service", "rm", "unplaceable")
        lab.until(lambda: "resolved" in statuses(), "a post of the next leader", timeout=90)

        assert statuses() == ["new", "resolved"]
        told += lab.swarmlet("system", "info")
        assert "Notifications: on" in told
        logs = [path.read_text() for path in lab.directory.glob("*/*.log")]
        assert logs and "hushhush" not in told + "".join(logs)
    finally:
        lab.swarmlet("swarm", "update", "--notify", "off")
    assert "Notifications" not in lab.swarmlet("system", "info")
