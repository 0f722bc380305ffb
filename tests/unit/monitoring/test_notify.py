"""Problems are posted once, to a real HTTP server."""

import asyncio
import json
import ssl
from collections import deque
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, unused_port
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.root import RootCA
from swarmlet.https.certificates.key_pairs import sign_with_root
from swarmlet.monitoring.notify import notifier, tracker, webhook
from swarmlet.monitoring.notify.tracker import Tracker
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.util.task_set import cancel
from tests.builders import a_cluster, a_node
from tests.unit.control.fakes import make_fixture
from tests.unit.registry.memory_registry import authority

SLOW = Problem(WARNING, "service", "web", "web has 1 of 2 running")
DOWN = Problem(CRITICAL, "service", "web", "web does not run")


def posts_of(problems_at, seconds: int, *, new_leader_every: int = 10**9, reachable_from: int = 0):
    """When what is posted, if the problems at each second are as given."""
    stored, posts, watching = [], [], Tracker()
    for now in range(seconds):
        if not now % new_leader_every:
            watching = Tracker()
        stored = watching.updated(stored, problems_at(now), now)
        for entry in stored:
            if entry.is_pending and now >= reachable_from:
                posts.append((now, "resolved" if entry.is_resolved else entry.severity))
                entry.is_pending = False
    return posts, stored


def test_a_problem_is_posted_when_it_begins_changes_its_severity_and_ends() -> None:
    posts, stored = posts_of(lambda now: [SLOW] if now < 60 or 90 < now < 120 else [DOWN] * (now <= 90), 4000)

    assert posts == [(10, WARNING), (60, CRITICAL), (105, WARNING), (134, "resolved")]
    assert stored == []


def test_a_second_outage_is_posted_although_a_warning_has_stayed() -> None:
    posts, _ = posts_of(lambda now: [SLOW if 60 <= now < 200 else DOWN], 300, new_leader_every=200)

    assert posts == [(10, CRITICAL), (74, WARNING), (210, CRITICAL)]


def test_a_problem_with_a_flapping_severity_soon_stays_critical() -> None:
    posts, _ = posts_of(lambda now: [DOWN if now % 60 < 30 else SLOW], 600)

    assert posts == [(10, CRITICAL), (44, WARNING), (60, CRITICAL)]


def test_a_new_cause_is_posted_while_an_older_one_is_open() -> None:
    paused = replace(SLOW, title="The update of web is paused", cause_id="paused")

    posts, (stored,) = posts_of(lambda now: [SLOW if now < 60 else paused], 200, new_leader_every=45)

    assert (posts, stored.title) == ([(10, WARNING), (70, WARNING)], paused.title)


def test_alternating_causes_are_posted_once_each_and_brief_ones_never() -> None:
    def problems_at(now):
        return [replace(SLOW, cause_id=str(now) if now % 60 == 59 else str(now // 30 % 2))]

    assert posts_of(problems_at, 1000)[0] == [(10, WARNING), (40, WARNING)]


def test_a_problem_posted_by_a_previous_leader_is_not_posted_again() -> None:
    stored = [pb.NotifiedProblem(kind=SLOW.kind, id=SLOW.id, severity=WARNING, title=SLOW.title)]
    watching = Tracker()

    for now in range(30):
        stored = watching.updated(stored, [SLOW], now)

    assert not stored[0].is_pending


def test_a_problem_folded_into_another_is_not_posted_as_resolved() -> None:
    node = Problem(CRITICAL, "node", "one", "Node one is down", "Silent.", consequences=(DOWN,))

    posts, (_, stored) = posts_of(lambda now: [DOWN if now < 30 else node], 200)

    assert posts == [(10, CRITICAL), (40, CRITICAL)]
    assert stored.reason == "Silent.\nAs a result: web does not run"


def test_a_posted_problem_is_posted_again_when_it_takes_a_service_down() -> None:
    node = Problem(CRITICAL, "node", "one", "Node one is down")

    posts, stored = posts_of(lambda now: [replace(node, consequences=(DOWN,) * (now >= 60))], 200)

    assert (posts, len(stored)) == ([(10, CRITICAL), (70, CRITICAL)], 1)


def test_a_consequence_that_briefly_outlasts_its_cause_is_not_posted() -> None:
    node = Problem(CRITICAL, "node", "one", "Node one is down", consequences=(DOWN,))

    posts, _ = posts_of(lambda now: [node] if now < 120 else [DOWN] * (now < 124), 200)

    assert posts == [(10, CRITICAL), (134, "resolved")]


def test_a_short_lived_problem_is_not_posted() -> None:
    assert posts_of(lambda now: [DOWN] * (now % 100 < 6), 1000)[0] == []


def test_a_new_leader_repeats_no_notification() -> None:
    posts, _ = posts_of(lambda now: [DOWN] * (now < 200), 400, new_leader_every=30)

    assert [what for _, what in posts] == [CRITICAL, "resolved"]


@pytest.mark.integration
@pytest.mark.parametrize("period", [4, 20, 60, 300, 1800])
def test_a_flapping_problem_soon_stays_open(period: int) -> None:
    posts, _ = posts_of(lambda now: [DOWN] * (now % period < period / 2), 6 * 3600)

    assert 1 <= len(posts) <= 9 and posts[-1][1] == CRITICAL


def test_notifications_are_kept_while_the_server_is_unreachable() -> None:
    posts, _ = posts_of(lambda now: [DOWN] * (now < 30), 200, reachable_from=100)

    assert posts == [(100, CRITICAL), (101, "resolved")]


@pytest.mark.integration
def test_a_thousand_lost_nodes_are_all_posted_in_bounded_parts() -> None:
    lost = [Problem(CRITICAL, "node", str(n), "x" * 500, "y" * 5000) for n in range(1000)]

    assert len(posts_of(lambda now: lost, 20)[0]) == 1000


def test_the_notification_text_fits_the_chat_services_limits_and_mentions_nobody() -> None:
    news = [pb.NotifiedProblem(title=f"<!channel> {n}", reason="😀" * 400) for n in range(10)]

    body = webhook.payload("swarm", "manager1", news)

    assert len(body["content"]) <= 2000 and len(body["message"].encode()) <= 4096
    assert "<!channel> 9" in body["content"] and "<" not in body["text"]
    assert body["allowed_mentions"] == {"parse": []}
    assert all("\nSwarm swarm, led by manager1" in body[key] for key in ("text", "content", "message"))


def test_user_supplied_text_is_not_rendered_as_markdown_in_discord() -> None:
    news = [pb.NotifiedProblem(title="web fails", reason="``` [click](https://example.test) `")]

    before, inside, after = webhook.payload("swarm", "manager1", news)["content"].split("```")

    assert (before, after) == ("", "") and "[click]" in inside and "`" not in inside


def test_only_teams_gets_an_adaptive_card_and_it_has_no_markdown() -> None:
    news = [pb.NotifiedProblem(title="web fails", reason="[click](https://example.test)")]
    teams = "https://default1.2.environment.api.powerplatform.com:443/powerautomate/automations?sig=x"

    body = webhook.payload("swarm", "manager1", news, teams)

    (attachment,) = body["attachments"]
    assert (body["type"], attachment["contentType"]) == ("message", "application/vnd.microsoft.card.adaptive")
    runs = [run for block in attachment["content"]["body"] for run in block["inlines"]]
    assert {run["type"] for run in runs} == {"TextRun"}
    assert [run["text"] for run in runs[:3]] == [
        "Swarmlet: 1 new problem",
        "Warning: web fails",
        news[0].reason,
    ]
    assert "attachments" not in webhook.payload(
        "swarm", "manager1", news, "https://discord.com/api/webhooks/1"
    )


def test_the_output_of_a_health_check_is_neither_stored_nor_posted() -> None:
    reason = "web.1: task: unhealthy: cannot reach db://me:hush@db\ntask: unhealthy: hush"

    _, (stored,) = posts_of(lambda now: [Problem(WARNING, "service", "web", "web fails", reason)], 20)

    assert stored.reason == "web.1: task: unhealthy\ntask: unhealthy"


@pytest.fixture
def quick(monkeypatch) -> None:
    for name in ("POLL_SECONDS", "POST_PAUSE_SECONDS", "BACKOFF_SECONDS_FIRST"):
        monkeypatch.setattr(notifier, name, 0.01)
    monkeypatch.setattr(tracker, "SETTLE_SECONDS", 0)
    monkeypatch.setattr(tracker, "RESOLVE_SECONDS", 0.01)


@asynccontextmanager
async def leading(fixture):
    task = asyncio.create_task(notifier.run_notifier(fixture.control, lambda: datetime.now(UTC), deque()))
    try:
        async with asyncio.timeout(30):
            yield
    finally:
        await cancel(task)


async def set_url(fixture, url: str) -> pb.Cluster:
    request = pb.UpdateClusterRequest(version=fixture.store.view.cluster().version.index, notify_url=url)
    return (await fixture.control.update_cluster(request)).cluster


async def stored(fixture, is_so) -> None:
    with fixture.store.watching() as watcher:
        while not is_so(fixture.store.view.cluster().notifications):
            await watcher.next()


async def test_a_post_is_retried_and_the_next_leader_posts_only_the_resolution(quick) -> None:
    fixture = make_fixture(a_cluster(feature_level=3), a_node("lost", id="lost", state=pb.NODE_STATE_DOWN))
    statuses, received = [500, 429], asyncio.Queue()

    async def take(request):
        if statuses:
            return web.Response(status=statuses.pop())
        received.put_nowait(await request.json())
        return web.Response(status=204)

    application = web.Application()
    application.router.add_post("/hush", take)
    async with TestServer(application) as server:
        async with leading(fixture):
            await set_url(fixture, str(server.make_url("/hush")))
            first = await received.get()
            await stored(fixture, lambda found: not found.problems[0].is_pending and not found.error)
        async with leading(fixture):
            await fixture.store.update(lambda transaction: transaction.delete(pb.Node, "lost"))
            second = await received.get()

    assert first["text"].startswith("Critical: Node lost is down\nIts daemon does not respond")
    assert second["message"].startswith("Resolved: Node lost is down\nSwarm ")
    assert [each["status"] for body in (first, second) for each in body["problems"]] == ["new", "resolved"]


async def test_a_post_trusts_a_private_authority_without_key_identifiers(tmp_path, monkeypatch) -> None:
    context, bodies = authority(tmp_path / "root.pem")(tmp_path), []
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "root.pem"))

    async def receive(request):
        bodies.append(await request.json())
        return web.Response()

    application = web.Application()
    application.router.add_post("/", receive)
    server = TestServer(application)
    await server.start_server(ssl=context)
    try:
        await webhook.post(str(server.make_url("/")), {"text": "down"})
    finally:
        await server.close()

    assert bodies == [{"text": "down"}]


async def test_a_post_uses_the_systems_current_trusted_certificate_authorities(tmp_path, monkeypatch) -> None:
    now = datetime.now(UTC)
    root = RootCA.create(now)
    issued = sign_with_root(root, "localhost", now)
    (tmp_path / "server.pem").write_bytes(issued.chain_pem.encode() + issued.key_pem)
    (tmp_path / "root.pem").write_bytes(root.certificate_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")

    async def take(_request):
        return web.Response(status=204)

    application = web.Application()
    application.router.add_post("/", take)
    server = TestServer(application)
    await server.start_server(ssl=context)
    async with server:
        with pytest.raises(webhook.PostFailed, match="certificate"):
            await webhook.post(f"https://localhost:{server.port}/", {})
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "root.pem"))
        await webhook.post(f"https://localhost:{server.port}/", {})


async def test_the_notification_url_appears_in_no_log_error_or_response(quick) -> None:
    fixture = make_fixture(a_cluster(feature_level=3), a_node("lost", state=pb.NODE_STATE_DOWN))
    with pytest.raises(InvalidArgument) as refusal:
        await set_url(fixture, "ftp://hush/hush")

    with capture_logs() as logs:
        async with leading(fixture):
            await set_url(fixture, f"http://me:hush@127.0.0.1:{unused_port()}/hush")
            await stored(fixture, lambda found: found.error)

    shown = (await fixture.control.get_cluster(pb.GetClusterRequest())).cluster
    assert shown.notifications.error == "Connection refused"
    assert "could not be posted" in json.dumps(logs, default=str)
    assert "hush" not in f"{logs} {shown} {refusal.value}" and "127.0.0.1" not in f"{logs} {shown}"
    assert not (await set_url(fixture, "")).HasField("notifications")


@pytest.mark.integration
async def test_a_restored_swarm_posts_nothing_until_it_is_resumed(quick) -> None:
    restored = a_cluster(feature_level=4, recovery=pb.Recovery())
    fixture = make_fixture(restored, a_node("lost", state=pb.NODE_STATE_DOWN))

    async with leading(fixture):
        cluster = await set_url(fixture, f"http://127.0.0.1:{unused_port()}/")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stored(fixture, lambda found: found.problems), 0.5)
        resume = pb.UpdateClusterRequest(version=cluster.version.index, resume_schedules=True)
        await fixture.control.update_cluster(resume)
        await stored(fixture, lambda found: found.problems)
