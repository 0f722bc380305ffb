"""The feed for dashboard tabs: a snapshot, then changes, with no queue for slow readers."""

import asyncio
import json
import time
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.control.interface import CallOptions
from swarmlet.control.serving.not_manager import MANAGER_NOT_READY, NotManagerControl
from swarmlet.control.streams import watch
from swarmlet.dashboard import websocket
from swarmlet.monitoring import feed
from swarmlet.monitoring.report import report
from swarmlet.monitoring.view_model import ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node, a_service, a_task
from tests.unit.control.fakes import scaled, updated, with_image
from tests.unit.dashboard.pages import the_pages


async def test_a_browser_tab_gets_a_snapshot_and_then_the_changes() -> None:
    service, node = a_service("web"), a_node("one")
    async with the_pages(service, node) as pages:
        await pages.log_in()
        async with pages.tab() as open_tab:
            first = await open_tab.next()
            assert first["snapshot"]
            assert [row["name"] for row in first["set"]["service"]] == ["web"]

            await updated(pages.fixture, service, with_image(service, "image:2"))

            change = await open_tab.until("set")
            assert "snapshot" not in change
            assert [row["image"] for row in change["set"]["service"]] == ["image:2"]


async def test_a_tab_resumes_from_a_known_position_and_otherwise_gets_a_snapshot() -> None:
    service = a_service("web", replicas=0)
    async with the_pages(service) as pages:
        await pages.log_in()
        async with pages.tab() as stays:
            mark = (await stays.next())["mark"]
            await updated(pages.fixture, service, scaled(service, 1))
            await stays.until("set")

            async with pages.tab(mark) as back:
                assert "snapshot" not in await back.next()
            for unknown in ("another.3", f"{mark}99", "x", ".", "0.-1"):
                async with pages.tab(unknown) as strange:
                    assert (await strange.next())["snapshot"]


@pytest.mark.integration
async def test_a_slow_reader_gets_a_new_snapshot_instead_of_queued_changes(monkeypatch) -> None:
    monkeypatch.setattr(feed, "FRAMES_KEPT", 3)
    service = a_service("web", replicas=0)
    async with the_pages(service) as pages:
        source = feed.Feed(pages.node)
        slow, quick = source.frames(), source.frames()
        await anext(slow)
        await anext(quick)
        for replicas in range(1, 6):
            await updated(pages.fixture, service, scaled(service, replicas))
            while f'"replicas":{replicas},' not in str(await anext(quick)):
                pass

        assert '"snapshot":true' in str(await anext(slow))
        await slow.aclose()
        await quick.aclose()
        await source.stop()


async def test_a_snapshot_that_was_being_compressed_during_a_reload_is_not_reused(monkeypatch) -> None:
    watched: asyncio.Queue[pb.WatchResponse] = asyncio.Queue()
    compressing, may_finish = asyncio.Event(), asyncio.Event()

    async def watch_cluster(request):
        while True:
            yield await watched.get()

    async def delay_the_first(function, text):
        if not compressing.is_set():
            compressing.set()
            await may_finish.wait()
        return function(text)

    source = feed.Feed(SimpleNamespace(control=lambda options: SimpleNamespace(watch=watch_cluster)))
    monkeypatch.setattr(source, "_poll_quorum_status", asyncio.Event().wait)
    monkeypatch.setattr(asyncio, "to_thread", delay_the_first)
    slow, quick = source.frames(), source.frames()
    watched.put_nowait(pb.WatchResponse(snapshot=True))
    outdated = asyncio.ensure_future(anext(slow))
    await compressing.wait()
    await anext(quick)
    watched.put_nowait(pb.WatchResponse(snapshot=True))
    current = await anext(quick)

    may_finish.set()

    assert await outdated != current
    assert await anext(slow) == current
    await slow.aclose()
    await quick.aclose()
    await source.stop()


async def test_the_first_frame_has_the_whole_cluster(monkeypatch) -> None:
    monkeypatch.setattr(watch, "RESPONSE_BYTES_MAX", 300)
    monkeypatch.setattr(feed, "EVENTS_AT_ONCE", 1)
    monkeypatch.setattr(feed, "COMBINED_SECONDS", 0)
    service = a_service("web", replicas=20)
    tasks = [a_task(service, slot) for slot in range(1, 21)]
    async with the_pages(service, *tasks) as pages:
        source = feed.Feed(pages.node)
        frames = source.frames()

        first = json.loads(await anext(frames))

        assert (len(first["set"]["task"]), first["problems"]) == (20, [])
        await frames.aclose()
        await source.stop()


def test_a_service_may_change_or_go_while_all_are_evaluated() -> None:
    services = web, _, gone = [a_service(name, replicas=1) for name in ("web", "api", "gone")]
    view_model = ViewModel()
    view_model.apply(pb.WatchEvent(object=wrap(service)) for service in services)
    steps = view_model.evaluate(NOW.timestamp())
    next(steps)

    task = a_task(web, 1, pb.TASK_STATE_RUNNING, node_id="one")
    view_model.apply([pb.WatchEvent(object=wrap(task))])
    view_model.apply([pb.WatchEvent(object=wrap(gone), kind=pb.CHANGE_KIND_DELETE)])
    assert len(list(steps)) == 1
    view_model.changes(NOW.timestamp())

    assert (view_model.totals().services, view_model.totals().running_tasks) == (2, 1)


async def test_a_report_covers_the_whole_cluster_even_if_the_snapshot_arrives_in_parts(monkeypatch) -> None:
    monkeypatch.setattr(watch, "RESPONSE_BYTES_MAX", 1)
    service = a_service("web", replicas=20)
    tasks = [a_task(service, slot, pb.TASK_STATE_RUNNING, node_id="one") for slot in range(1, 21)]
    async with the_pages(service, *tasks) as pages:
        found = await report(pages.node, pb.ListProblemsRequest(), CallOptions())

    assert found == pb.ListProblemsResponse(is_current=True, services=1, wanted_tasks=20, running_tasks=20)


async def test_a_manager_that_cannot_confirm_its_state_with_its_leader_reports_nothing(monkeypatch) -> None:
    async with the_pages() as pages:
        control = pages.node.control
        lagging = NotManagerControl(MANAGER_NOT_READY)
        monkeypatch.setattr(
            pages.node, "control", lambda options: control() if options.may_be_stale else lagging
        )

        with pytest.raises(Unavailable):
            await report(pages.node, pb.ListProblemsRequest(), CallOptions())


async def test_markup_in_names_and_errors_stays_text() -> None:
    hostile = "</script><img src=x onerror=alert(1)>"
    service = a_service("web")
    task = a_task(service, node_id="one")
    task.status.state, task.status.err = pb.TASK_STATE_REJECTED, hostile
    async with the_pages(service, task) as pages:
        await pages.log_in()
        async with pages.tab() as open_tab:
            first = await open_tab.next()

    assert [found["reason"] for found in first["problems"] if found["kind"] == "service"] == [hostile]


def test_tasks_are_scanned_only_once_for_all_down_nodes() -> None:
    class Counted(dict[str, Any]):
        reads = 0

        def values(self) -> Any:
            self.reads += 1
            return super().values()

    nodes = [a_node(f"node{number}", state=pb.NODE_STATE_DOWN) for number in range(20)]
    service = a_service("web", replicas=40)
    tasks = [a_task(service, slot, node_id=nodes[slot % 20].id) for slot in range(40)]
    view_model = ViewModel()
    view_model.apply(pb.WatchEvent(object=wrap(each)) for each in (*nodes, service, *tasks))
    rows = view_model._rows["task"] = Counted(view_model._rows["task"])

    assert view_model.changes(NOW.timestamp()).count('"facts":{"tasks":2}') == 20

    assert rows.reads == 1


async def test_on_log_overflow_a_tab_gets_the_newest_lines_and_the_number_of_dropped_lines() -> None:
    async def output():
        for batch in range(4):
            lines = [pb.LogLine(data=f"{batch}.{number}".encode()) for number in range(2_500)]
            yield pb.ServiceLogsResponse(lines=lines)

    found, missing = [], 0
    async for message in websocket._newest_lines(output()):
        found += [line[3] for line in message["lines"]]
        missing += message["missing"]
        await asyncio.sleep(0)

    assert len(found) == websocket.LINES_WAITING_MAX
    assert missing == 10_000 - websocket.LINES_WAITING_MAX
    assert found[-1] == "3.2499"


async def test_a_tab_gets_the_existing_lines_of_all_tasks_in_order() -> None:
    async def output():
        for times in ([1, 4], [2, 3]):
            lines = [pb.LogLine(timestamp={"seconds": time}) for time in times]
            yield pb.ServiceLogsResponse(lines=lines, is_history=True)
            await asyncio.sleep(0)
        yield pb.ServiceLogsResponse()

    times = [line[0] async for message in websocket._newest_lines(output()) for line in message["lines"]]

    assert times == [1, 2, 3, 4]


async def test_the_last_warning_reaches_a_tab_that_was_busy_as_the_log_ended() -> None:
    busy = asyncio.Event()

    async def output():
        yield pb.ServiceLogsResponse(lines=[pb.LogLine(data=b"a line")])
        await busy.wait()
        yield pb.ServiceLogsResponse(warnings=["a node is down"])

    warnings = []
    async for message in websocket._newest_lines(output()):
        busy.set()
        # Until the log has been read to its end.
        for _ in range(10):
            await asyncio.sleep(0)
        warnings += message["warnings"]

    assert warnings == ["a node is down"]


async def test_a_page_may_ask_for_the_logs_of_many_failing_services_at_once() -> None:
    services = [a_service(f"web{number}") for number in range(3 * websocket.LOGS_AT_ONCE)]
    async with the_pages(*services) as pages:
        await pages.log_in()
        async with pages.tab() as open_tab:
            for number, service in enumerate(services):
                await open_tab.socket.send_json({"id": number, "do": "logs", "of": service.id, "tail": 3})

            ended = {(await open_tab.until("end"))["id"] for _ in services}

            assert ended == set(range(len(services)))


async def test_a_log_may_end_while_its_tab_is_being_closed() -> None:
    ended = asyncio.Event()

    class Log:
        async def service_logs(self, *_: object) -> AsyncGenerator[pb.ServiceLogsResponse]:
            yield pb.ServiceLogsResponse(lines=[pb.LogLine(data=b"a line")])
            await ended.wait()

    async with the_pages(a_service("web")) as pages:
        pages.fixture.control.log_source = Log()
        await pages.log_in()
        async with pages.tab() as open_tab:
            await open_tab.socket.send_json({"id": 1, "do": "logs", "of": "web", "tail": 3})
            await open_tab.until("lines")
            (sending,) = (each for each in asyncio.all_tasks() if "_Tab._send()" in repr(each))

            # The tab waits for the answer to that, which the browser does not give yet.
            await open_tab.socket.send_str("nonsense")
            (connection,) = pages.tabs
            while not connection.closed:  # noqa: ASYNC110
                await asyncio.sleep(0)
            ended.set()
            await asyncio.wait({sending})

            assert sending.exception() is None


async def test_a_malformed_message_closes_only_that_websocket() -> None:
    async with the_pages(a_service("web")) as pages:
        await pages.log_in()
        for nonsense in (
            "",
            "[]",
            "{",
            '{"id": 1}',
            '{"id": 1, "do": "format"}',
            '{"id": true, "do": "logs"}',
        ):
            async with pages.tab() as open_tab:
                await open_tab.next()
                await open_tab.socket.send_str(nonsense)
                while not open_tab.socket.closed:
                    await open_tab.socket.receive()
                assert open_tab.socket.close_code == 1008, nonsense


async def test_a_page_that_is_opened_later_is_told_since_when_the_majority_is_lost(monkeypatch) -> None:
    async with the_pages() as pages:
        monkeypatch.setattr(pages.node, "info", lambda: pb.SwarmInfoResponse(majority_lost_seconds=600))
        await pages.log_in()
        async with pages.tab() as opened:
            standing = (await opened.until("standing"))["standing"]

    assert 0 < standing["lost"] < time.time() - 599
