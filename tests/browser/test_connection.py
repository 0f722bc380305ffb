"""Open pages through a lost manager, a sleeping computer, an ended session, and a flood of logs.

The managers are in this process, before one store.
"""

import asyncio
import hashlib
import time
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from http.cookies import SimpleCookie

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.api.labels import STACK_LABEL
from swarmlet.compose.up.swarm.deployed import SOURCE_LABEL
from swarmlet.control.serving import frontend
from swarmlet.dashboard import actions, auth, websocket
from swarmlet.monitoring import feed
from tests.browser.chromium import WAIT_TIMEOUT_SECONDS, Browser, Page
from tests.browser.visits import following
from tests.builders import a_cluster, a_config, a_node, a_service, a_task
from tests.unit.control.fakes import ControlFixture, FakeConsensus, make_fixture, scaled, updated
from tests.unit.dashboard.pages import Pages, Torrent, the_pages
from tests.unit.engineapi.logs import ScriptedLogs, a_line

OPERATOR = pb.AccessToken(name="ann", role=pb.ACCESS_ROLE_OPERATOR)
SERVICE = a_service("web", replicas=0)


def visiting(
    browser: Browser, pages: Pages, access: pb.AccessToken = OPERATOR
) -> AbstractAsyncContextManager[Page]:
    return following(browser, f"{pages.origin}/login#{pages.authenticator.link(access)}")


def a_fixture(*names: str) -> ControlFixture:
    """Managers at 127.0.0.2 and what follows."""
    consensus = FakeConsensus(names[0], names)
    nodes = [a_node(name, id=name, role=pb.NODE_ROLE_MANAGER) for name in names]
    for number, member in enumerate(consensus.members, 2):
        member.address = f"127.0.0.{number}:2377"
    return make_fixture(a_cluster(), SERVICE, *nodes, consensus=consensus)


async def test_a_page_fails_over_to_another_manager_once_its_dialog_is_closed(browser: Browser) -> None:
    fixture = a_fixture("one", "two")
    async with AsyncExitStack() as first, the_pages(fixture=fixture, hostname="two", host="127.0.0.3") as two:
        one = await first.enter_async_context(
            the_pages(fixture=fixture, hostname="one", host="127.0.0.2", port=two.client.port)
        )
        async with visiting(browser, one) as page:
            await page.click("Services", within="nav")
            await page.click("web", within="table")
            await page.click("Scale", within="header.page")
            await page.write("12")
            lost = one.origin

            await first.aclose()

            await page.sees("Continue with two")
            assert await page.run("document.querySelector('dialog input').value") == "12"
            await page.press("Escape")
            # By itself, to the same page.
            await page.until(f"location.href === '{two.origin}/services/web'")
            await page.sees("another one has taken over")
            await page.sees("two, 1.2.3")
            await page.sees("ann, operator")
            # And it lives.
            await updated(fixture, SERVICE, scaled(SERVICE, 3))
            await page.sees("0 of 3")
            # Browsers complain of every manager that does not answer.
            assert all(lost in each for each in page.errors)
            page.errors.clear()


async def test_a_lost_page_does_not_link_to_managers_without_a_dashboard(browser: Browser) -> None:
    async with AsyncExitStack() as first:
        one = await first.enter_async_context(the_pages(fixture=a_fixture("one", "two")))
        async with visiting(browser, one) as page:
            await first.aclose()

            await page.sees("You can run swarmlet dashboard on two.")
            assert await page.run("[...document.querySelectorAll('.stale a')].map((a) => a.href)") == []
            page.errors.clear()


async def test_a_page_notices_a_silent_manager_and_its_return(browser: Browser, monkeypatch) -> None:
    monkeypatch.setattr(websocket, "HEARTBEAT_SECONDS", 0.2)
    async with the_pages(fixture=a_fixture("one")) as pages, visiting(browser, pages) as page:
        await page.go(f"{pages.origin}/services/web")
        await page.click("Restart")
        is_back = asyncio.Event()

        async def hang(*_: object) -> list[str]:
            await is_back.wait()
            return []

        with monkeypatch.context() as silence:
            silence.setattr(web.WebSocketResponse, "send_str", hang)
            silence.setitem(actions.ACTIONS, "service restart", hang)
            await page.click("Restart", within="dialog footer")

            await page.sees("This is the state of")
            await page.sees("The change may or may not have been made")
        is_back.set()

        await page.until("!document.querySelector('.stale')")
        page.errors.clear()


@pytest.mark.slow
async def test_the_page_of_a_demoted_manager_raises_no_alarm_and_fails_over(
    browser: Browser, monkeypatch
) -> None:
    monkeypatch.setattr(websocket, "_CHECK_SECONDS", 0.1)
    fixture = a_fixture("one", "two")
    token = pb.AccessToken(name="joe", digest=hashlib.sha256(b"secret").digest())
    await fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=token))
    async with the_pages(fixture=fixture, hostname="two", host="127.0.0.3") as two:
        for is_link in (True, False):
            async with the_pages(fixture=fixture, host="127.0.0.2", port=two.client.port) as one:
                secret = one.authenticator.link(OPERATOR) if is_link else "secret"
                async with following(browser, f"{one.origin}/login#{secret}") as page:
                    one.node.is_manager = False

                    await page.sees("The present state is not known")
                    await page.sees("two, 1.2.3")
                    page.errors.clear()


async def test_a_page_catches_up_and_reconnects_after_the_browser_slept(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "FRAMES_KEPT", 5)
    fixture = a_fixture("one")
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.click("Services", within="nav")
        await page.sees("0 of 0")
        await page.call("Page.setWebLifecycleState", state="frozen")
        for replicas in range(feed.FRAMES_KEPT + 2):
            await updated(fixture, SERVICE, scaled(SERVICE, replicas))
        await page.call("Page.setWebLifecycleState", state="active")

        await page.sees(f"0 of {feed.FRAMES_KEPT + 1}")

        # After as long a connection may only seem to stand.
        before = set(pages.tabs)
        await page.run("{ const now = Date.now; Date.now = () => now() + 3_600_000; }")
        for _ in range(int(10 * WAIT_TIMEOUT_SECONDS)):
            if pages.tabs and not before & pages.tabs:
                break
            await asyncio.sleep(0.1)
        assert pages.tabs and not before & pages.tabs
        page.errors.clear()


async def test_open_pages_are_logged_out_when_the_session_ends_or_the_token_is_removed(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket, "_CHECK_SECONDS", 0.1)
    fixture = a_fixture("one")
    token = pb.AccessToken(name="joe", digest=hashlib.sha256(b"a secret").digest())
    await fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=token))
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.sees("ann, operator")
        with monkeypatch.context() as later:
            later.setattr(time, "monotonic", lambda now=time.monotonic: now() + auth.SESSION_SECONDS)
            later.setattr(time, "time", lambda now=time.time: now() + auth.SESSION_SECONDS)
            await page.sees("Or use an access token")

        await page.click("Or use an access token")
        await page.write("a secret")
        await page.press("Enter")
        await page.sees("joe, viewer")
        assert not await page.run("document.querySelector('#main button')")

        await fixture.control.remove_access_token(pb.RemoveAccessTokenRequest(name="joe"))

        await page.sees("Or use an access token")
        # What another manager's pass was for lets nobody in either.
        assert all("401" in each for each in page.errors), page.errors
        page.errors.clear()


async def test_cross_site_pages_cannot_change_anything(browser: Browser) -> None:
    fixture = a_fixture("one")
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        async with following(browser, "data:text/html,<main id=main><h1>Win a prize</h1></main>") as other:
            scale = '{"do": "service scale", "id": "web", "replicas": 9}'
            send = "{method: 'POST', mode: 'no-cors', credentials: 'include'"
            await other.run(f"fetch('{pages.origin}/api/act', {send}, body: '{scale}'}}).catch(() => 0)")
            socket = f"new WebSocket('{pages.origin.replace('http', 'ws')}/api/tab')"
            assert (
                await other.run(f"new Promise((end) => {{ {socket}.onclose = ({{code}}) => end(code); }})")
                == 1006
            )
            assert other.errors
            other.errors.clear()
        await page.sees("All is well")
        found = fixture.store.view.services.get(SERVICE.id)
        assert found is not None and not found.spec.mode.replicated.replicas


async def test_a_flooded_log_page_bounds_its_memory_and_reports_dropped_lines(
    browser: Browser,
) -> None:
    fixture = a_fixture("one")
    torrent = Torrent(batches=10, letters=4_000, pause_seconds=0.02)
    fixture.control.log_source = torrent
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.run("history.pushState(null, '', '/logs?of=web')")
        await page.run("dispatchEvent(new PopStateEvent('popstate'))")

        await page.sees(f"the end of batch {torrent.batches}")

        await page.sees("lines were left out")
        assert await page.run("document.querySelectorAll('.lines > div').length") <= 300
        await page.call("HeapProfiler.collectGarbage")
        used = (await page.call("Runtime.getHeapUsage"))["usedSize"]
        assert used < 30e6 < torrent.batches * torrent.LINES * torrent.letters


class Diary:
    """Has an entry every tenth of a second, the newest of them when it is asked."""

    def __init__(self) -> None:
        self.entries: list[pb.LogLine] = []

    async def service_logs(
        self, _: object, options: pb.LogOptions, *__: object
    ) -> AsyncGenerator[pb.ServiceLogsResponse]:
        line = pb.LogLine(task_id="t", data=f"entry {len(self.entries)}".encode())
        line.timestamp.FromMilliseconds(1_000_200 + 100 * len(self.entries))
        self.entries.append(line)
        since = options.since.ToNanoseconds()
        yield pb.ServiceLogsResponse(
            lines=[each for each in self.entries if each.timestamp.ToNanoseconds() >= since]
        )
        await asyncio.Event().wait()


async def test_an_interrupted_log_resumes_without_missing_or_repeated_lines(browser: Browser) -> None:
    fixture = a_fixture("one")
    fixture.control.log_source = Diary()
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.run("history.pushState(null, '', '/logs?of=web')")
        await page.run("dispatchEvent(new PopStateEvent('popstate'))")
        await page.sees("entry 0")

        for number in (1, 2):
            for socket in list(pages.tabs):
                await socket.close()
            await page.sees(f"entry {number}")

        shown = await page.run("[...document.querySelectorAll('.lines span')].map((each) => each.innerText)")
        # Chromium itself interrupts it too when other tests make networks.
        assert len(shown) >= 3 and shown == [f"entry {number}" for number in range(len(shown))]
        page.errors.clear()


async def test_an_interrupted_search_says_so_and_begins_again(browser: Browser, monkeypatch) -> None:
    monkeypatch.setattr(frontend, "LEADERLESS_TIMEOUT_SECONDS", -1)
    old, new = (pb.ServiceLogsResponse(lines=[a_line(f"needle {at}", second=at)]) for at in (0, 60))
    old.lines[0].task_id = "another"
    fixture = a_fixture("one")
    fixture.control.log_source = ScriptedLogs(new, failure=Unavailable("no leader"))
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.go(f"{pages.origin}/logs?of=web&filter=needle")
        await page.sees("The search is incomplete")

        fixture.control.log_source = ScriptedLogs(new, old)

        await page.sees("needle 0")
        shown = await page.run("[...document.querySelectorAll('.lines span')].map((each) => each.innerText)")
        assert shown == ["needle 0", "needle 60"]


async def test_an_open_log_resumes_when_there_is_a_leader_again(browser: Browser, monkeypatch) -> None:
    monkeypatch.setattr(frontend, "LEADERLESS_TIMEOUT_SECONDS", -1)
    fixture = a_fixture("one")
    fixture.control.log_source = ScriptedLogs(failure=Unavailable("no leader"))
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.go(f"{pages.origin}/logs?of=web")
        await page.sees("no leader")

        fixture.control.log_source = Diary()

        await page.sees("entry 0")
        assert "no leader" not in await page.run("document.body.innerText")


async def test_an_open_service_page_shows_the_current_spec(browser: Browser) -> None:
    fixture = a_fixture("one")
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.click("Services", within="nav")
        await page.click("web", within="table")
        # The last line of its log, which pushes down what is clicked.
        await page.sees("second")
        await page.click("Everything, as")
        await page.sees('"Replicas": 0')

        await updated(fixture, SERVICE, scaled(SERVICE, 7))

        await page.sees('"Replicas": 7')


async def test_a_variable_of_several_lines_survives_an_update_from_the_page(browser: Browser) -> None:
    service = a_service("web", replicas=0)
    key = "KEY=-----BEGIN-----\nmore\n-----END-----"
    service.spec.task_template.container_spec.env.extend(["COLOUR=red", key])
    fixture = make_fixture(a_cluster(), service, a_node("one", id="one", role=pb.NODE_ROLE_MANAGER))
    async with the_pages(fixture=fixture) as pages, visiting(browser, pages) as page:
        await page.click("Services", within="nav")
        await page.click("web", within="table")
        await page.click("Update", within="header.page")
        await page.sees("Not shown, because they have several lines: KEY.")
        await page.click("Environment", within="dialog")
        await page.write("COLOUR=blue")
        await page.click("Update", within="dialog footer")
        await page.sees("Done: swarmlet service update --env-add COLOUR=blue web")

    found = fixture.store.view.services.get(service.id)
    assert found is not None
    assert sorted(found.spec.task_template.container_spec.env) == ["COLOUR=blue", key]


async def test_a_server_on_another_port_of_the_host_cannot_use_the_cookie_that_it_gets(
    browser: Browser,
) -> None:
    fixture = a_fixture("one")
    token = pb.AccessToken(name="joe", digest=hashlib.sha256(b"joes-token").digest())
    await fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=token))

    async def show_cookies(request: web.Request) -> web.Response:
        return web.Response(text=f"got {request.headers.get('Cookie')}")

    async def check_cookie_of(name: str) -> None:
        await page.sees(name)
        await page.go(str(service.make_url("/")))
        await page.sees("got ")
        sent = (await page.run("document.body.innerText")).removeprefix("got ")
        cookie = SimpleCookie(sent)[cookie_name].value
        assert "joes-token" not in sent
        assert await page.run("localStorage.length") == 0
        assert await pages.get("/api/who", Cookie=sent) == (200, None)
        assert await pages.get("/api/who?key=1-2-3", Cookie=sent) == (200, None)
        assert (await pages.post("/api/login", {"secret": cookie}))[0] == 401
        await page.go(pages.origin)
        await page.sees(name)

    async with the_pages(fixture=fixture) as pages, RawTestServer(show_cookies) as service:
        cookie_name = f"swarmlet-{pages.client.port}"
        async with visiting(browser, pages) as page:
            await check_cookie_of("ann, operator")

            # The first state adds a line below the button, which moves it.
            await page.sees("All is well")
            await page.click("Log out")
            await page.click("Or use an access token")
            await page.write("joes-token")
            await page.press("Enter")
            await check_cookie_of("joe, viewer")

            # As the version before left it.
            await page.call(
                "Network.setCookie", name=cookie_name, value="joes-token", url=pages.origin, httpOnly=True
            )
            await page.run("localStorage.clear()")
            await page.go(f"{pages.origin}/services")
            await page.sees("Only with problems")
            await check_cookie_of("joe, viewer")


async def test_a_node_page_omits_the_failure_of_a_slot_that_runs_elsewhere(browser: Browser) -> None:
    service, one, two = a_service("web"), a_node("one"), a_node("two")
    rejected, running = (a_task(service, 1, id=f"on-{node.id}", node_id=node.id) for node in (one, two))
    rejected.desired_state, rejected.status.state = pb.TASK_STATE_SHUTDOWN, pb.TASK_STATE_REJECTED
    rejected.status.err = "no such image"
    running.status.state = pb.TASK_STATE_RUNNING
    async with the_pages(a_cluster(), service, one, two, rejected, running) as pages:
        async with visiting(browser, pages) as page:
            await page.go(f"{pages.origin}/nodes/{one.id}")
            await page.sees("No task runs here")
            place = "document.querySelector('button.more').getBoundingClientRect().top"
            before = await page.run(place)
            await page.sees("The node does not answer")
            assert await page.run(place) == before, "the plots have moved the button"
            await page.click("Show 1 task that ended")
            await page.sees("no such image")


async def test_a_task_killed_as_unhealthy_is_not_reported_as_out_of_memory(browser: Browser) -> None:
    service = a_service("web")
    task = a_task(service, 1, pb.TASK_STATE_FAILED, desired=pb.TASK_STATE_SHUTDOWN, node_id="one")
    task.status.err, task.status.container_status.exit_code = "task: unhealthy", 137
    async with the_pages(a_cluster(), service, task) as pages, visiting(browser, pages) as page:
        await page.go(f"{pages.origin}/services/web")

        reason = await page.until("document.querySelector('table[aria-label=Tasks] .reason')?.innerText")

        assert reason == "task: unhealthy"


async def test_a_stack_shows_its_volumes_its_files_and_a_migration_that_is_done(browser: Browser) -> None:
    node, labels = a_node("one"), {STACK_LABEL: "shop"}
    node.description.volumes.names.append("shop_data")
    node.description.volumes.is_complete = True
    database, migration = a_service("shop_db", labels=labels), a_service("shop_migrate", labels=labels)
    mounts = database.spec.task_template.container_spec.mounts
    mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="shop_data", target="/data")
    migration.spec.task_template.restart_policy.condition = pb.RESTART_CONDITION_NONE
    files = a_config("shop_file-media.tgz.1of1")
    files.spec.labels.update({**labels, SOURCE_LABEL: "./media"})
    running = a_task(database, 1, pb.TASK_STATE_RUNNING, node_id=node.id)
    done = a_task(migration, 1, pb.TASK_STATE_COMPLETE, desired=pb.TASK_STATE_SHUTDOWN, node_id=node.id)
    async with the_pages(a_cluster(), node, database, migration, files, running, done) as pages:
        async with visiting(browser, pages) as page:
            await page.sees("All is well")
            await page.sees("2 of 2")

            await page.go(f"{pages.origin}/stacks/shop")

            for text in ("1 of 1 done", "shop_data", "only copy", "no backup", "./media"):
                await page.sees(text)
            assert "tgz" not in await page.run("document.body.innerText")
