"""A real swarm posts its problems, without a dashboard and across a change of leader."""

import json
import re
import threading
import time
from contextlib import closing
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import docker
import pytest

from swarmlet.lab import layout
from swarmlet.node.manager.leader_contact import OUTAGE_MIN
from tests.e2e.labs import Commands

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


def test_a_problem_is_posted_once_and_its_resolution_is_posted_by_the_next_leader(
    lab: Commands, receiver
) -> None:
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


@pytest.mark.slow
def test_a_failed_update_is_posted_with_its_reason_but_without_the_checks_output(lab, receiver) -> None:
    url, problems = receiver
    lab.swarmlet("service", "create", "--no-resolve-image", "--name=checked", "good:1", "sleep", "3600")
    lab.swarmlet("swarm", "update", "--notify", url)
    try:
        refusal = lab.swarmlet(
            *("service", "update", "--no-resolve-image", "--image=bad:2", "--update-failure-action=rollback"),
            *("--health-cmd=echo hunter2; false", "--health-interval=200ms", "--health-retries=1", "checked"),
            fails=True,
        )
        (posted,) = lab.until(lambda: [each for each in problems if "checked" in each["title"]], "a post")
    finally:
        lab.swarmlet("swarm", "update", "--notify", "off")

    assert "hunter2" in refusal
    assert posted["reason"].startswith("Image: bad:2\nchecked.1: task: unhealthy")
    assert "hunter2" not in json.dumps(problems)


@pytest.mark.slow
def test_a_command_that_cannot_start_shows_its_password_in_no_error_event_or_post(lab, receiver) -> None:
    url, problems = receiver
    lab.swarmlet("service", "create", "--no-resolve-image", "--name=typo", "good:1", "sleep", "3600")
    lab.swarmlet("swarm", "update", "--notify", url)
    try:
        entrypoint = "--entrypoint='redis-server --requirepass swordfish'"
        refusal = lab.swarmlet(
            "service", "update", entrypoint, "--update-failure-action=rollback", "typo", fails=True
        )
        (posted,) = lab.until(lambda: [each for each in problems if "typo" in each["title"]], "a post")
    finally:
        lab.swarmlet("swarm", "update", "--notify", "off")

    events = lab.swarmlet("system", "events", "--since", "1h", "--until", "0s")
    for text in (refusal, events, json.dumps(posted), lab.swarmlet("service", "ps", "--no-trunc", "typo")):
        assert "redis-server ********" in text and "swordfish" not in text


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "count"), [("kill", 2), ("kill", 3), ("pause", 2)])
def test_the_next_leader_posts_a_notification_about_the_period_without_quorum(
    lab, receiver, fault, count
) -> None:
    url, problems = receiver
    managers = [name for name, node in lab.status().items() if node["role"] == "manager"]
    lab.swarmlet("swarm", "update", "--notify", url)
    try:
        lab.until(lambda: len(list(lab.directory.glob("*/**/leader-contact"))) == 3, "all managers know")
        lost_at = time.time()
        for name in managers[:count]:
            lab.lab(fault, name)
        time.sleep(OUTAGE_MIN.total_seconds() + 2)
        returned_at = time.time()
        lab.recover_nodes()
        (posted,) = lab.until(lambda: [each for each in problems if each["kind"] == "majority"], "a post")
    finally:
        lab.swarmlet("swarm", "update", "--notify", "off")

    times = re.fullmatch("The managers had no majority from (.*) to (.*) UTC", posted["title"]).groups()
    start, end = (datetime.fromisoformat(f"{each}Z").timestamp() for each in times)
    assert lost_at - 5 < start < returned_at - 1 <= end <= time.time()
