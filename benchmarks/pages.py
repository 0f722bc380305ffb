"""What open dashboards cost a manager while its cluster changes, and how soon a change is on the screen.

Also how soon a page answers to a key while 10,000 lines a second of a log come, and whether its memory grows.

The cluster is a store in memory, without agreement; tabs are connections that read everything, and one
of them a real Chromium.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import aiohttp

from benchmarks.harness import Report, require_program, run
from swarmlet.api import pb
from swarmlet.store.tables import StoredObject
from tests.browser.chromium import PROGRAM, Page, a_browser
from tests.builders import a_node, a_service, a_task
from tests.unit.control.fakes import updated, with_image
from tests.unit.dashboard.pages import Pages, Torrent, the_pages

SCREEN_SECONDS_MAX = 0.1
SHARE_PER_TAB_MAX = 0.05
SERVICES = 100
CONNECT_TURNS_MAX = 600
LINES_A_SECOND = 10_000
RESPONSE_SECONDS_MAX = 0.1
_WATCH_KEYS = """(() => {
    window.answers = [];
    const take = (list) => answers.push(...list.getEntries().map((each) => each.duration / 1000));
    new PerformanceObserver(take).observe({ type: "event", durationThreshold: 16 });
})()"""
_WATCH = """(() => {
    window.seen = {};
    const look = () => {
        const found = document.querySelector("tbody small")?.textContent;
        if (found && !(found in seen)) seen[found] = Date.now() / 1000;
    };
    const all = { subtree: true, childList: true, characterData: true };
    new MutationObserver(look).observe(document.body, all);
})()"""


async def measure(options: argparse.Namespace, report: Report) -> None:
    services = [a_service(f"service{number:03}", options.tasks // SERVICES) for number in range(SERVICES)]
    async with the_pages(*_cluster(services, options)) as pages:
        await pages.log_in()
        changing = asyncio.create_task(_change_tasks(pages, options.changes))
        alone = await _share(options.seconds)
        async with _readers(pages, options.tabs):
            await _connected(pages, options.tabs)
            watched = await _share(options.seconds)
            with report.unless_missing("a change is on the screen"):
                shown, reached = await _on_screen(pages, services[0])
                report.spread("a change is on the screen", shown, p50=SCREEN_SECONDS_MAX)
                # What the machine takes of that, whatever the page does.
                report.spread("a call reaches the page", reached)
        report.figure("changes a second", options.changes)
        report.figure("of a processor, without tabs", alone)
        report.figure(f"of a processor, {options.tabs} tabs", watched)
        share = (watched - alone) / options.tabs
        report.figure("of a processor, each tab", share, at_most=SHARE_PER_TAB_MAX)
        changing.cancel()
    with report.unless_missing("a page of logs"):
        await _measure_logs(options, report)


def _cluster(services: list[pb.Service], options: argparse.Namespace) -> Iterable[StoredObject]:
    nodes = [a_node(f"node{number:03}") for number in range(options.nodes)]
    yield from nodes
    yield from services
    for number in range(options.tasks):
        service = services[number % SERVICES]
        yield a_task(service, 1 + number // SERVICES, node_id=nodes[number % options.nodes].id)


async def _change_tasks(pages: Pages, rate: int) -> None:
    store = pages.fixture.store
    tasks = [task.id for task in store.view.tasks]
    number = 0
    began = time.monotonic()
    while True:
        number += 1
        changed = pb.Task()
        found = store.view.tasks.get(tasks[number * 7 % len(tasks)])
        assert found is not None
        changed.CopyFrom(found)
        changed.status.timestamp.GetCurrentTime()
        await store.update(lambda transaction, changed=changed: transaction.update(changed))  # type: ignore[misc]
        await asyncio.sleep(max(0, began + number / rate - time.monotonic()))


async def _connected(pages: Pages, tabs: int) -> None:
    """Returns once all have their first picture."""
    for _ in range(CONNECT_TURNS_MAX):
        if len(pages.tabs) >= tabs:
            await asyncio.sleep(2)
            return
        await asyncio.sleep(0.1)
    raise AssertionError(f"only {len(pages.tabs)} tabs could connect")


async def _share(seconds: float) -> float:
    """Of one processor that this process uses."""
    began, used = time.monotonic(), time.process_time()
    await asyncio.sleep(seconds)
    return (time.process_time() - used) / (time.monotonic() - began)


@asynccontextmanager
async def _readers(pages: Pages, tabs: int) -> AsyncIterator[None]:
    """In a process of their own."""
    cookies = {cookie.key: cookie.value for cookie in pages.client.session.cookie_jar}
    reported = json.dumps([pages.origin, cookies, tabs])
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.pages", "--read", reported
    )
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def _read(origin: str, cookies: dict[str, str], tabs: int) -> None:
    async with aiohttp.ClientSession(cookies=cookies) as session:

        async def read() -> None:
            async with session.ws_connect(f"{origin}/api/tab", origin=origin, max_msg_size=0) as socket:
                async for _ in socket:
                    pass

        await asyncio.gather(*(read() for _ in range(tabs)))


async def _on_screen(pages: Pages, service: pb.Service) -> tuple[list[float], list[float]]:
    """Seconds from each change to the page that has it; and what a call takes to reach the page at all."""
    made = {}
    reached = []
    require_program(PROGRAM or "chromium", package="chromium")
    async with a_browser() as browser:
        page = await browser.page()
        await page.go(f"{pages.origin}/login#{pages.authenticator.link(pb.AccessToken(name='reader'))}")
        await page.until("document.querySelector('#main h1')")
        await page.click("Services", within="nav")
        await page.sees("image:1")
        await page.run(_WATCH)
        for number in range(30):
            made[number + 2] = time.time()
            await updated(pages.fixture, service, with_image(service, f"image:{number + 2}"))
            await asyncio.sleep(0.31)
            requested = time.time()
            reached.append(await page.run("Date.now() / 1000") - requested)
        seen = await page.run("window.seen")
    # Of changes that follow each other closely only the last may be drawn.
    numbers = {int(image.partition(":")[2]): at for image, at in seen.items()}
    return [
        min(at for number, at in numbers.items() if number >= changed) - made_at
        for changed, made_at in made.items()
        if changed <= max(numbers)
    ], reached


async def _measure_logs(options: argparse.Namespace, report: Report) -> None:
    require_program(PROGRAM or "chromium", package="chromium")
    batch_seconds = Torrent.LINES / LINES_A_SECOND
    async with the_pages(a_service("web")) as pages, a_browser() as browser:
        # For longer than all that follows.
        pages.fixture.control.log_source = Torrent(batches=10_000, letters=100, pause_seconds=batch_seconds)
        page = await browser.page()
        await page.go(f"{pages.origin}/login#{pages.authenticator.link(pb.AccessToken(name='reader'))}")
        await page.until("document.querySelector('#main h1')")
        await page.click("Logs", within="nav")
        await page.run("history.replaceState(null, '', '/logs?of=web')")
        await page.run("dispatchEvent(new PopStateEvent('popstate'))")
        # Until it has all lines that it keeps.
        await page.sees("the end of batch 30", seconds=60)
        before = await _heap(page)
        await page.run(_WATCH_KEYS)
        await page.run("document.querySelector('[data-filter]').focus()")
        for _ in range(int(options.seconds)):
            await page.type("end")
            await asyncio.sleep(0.5)
            await page.run("document.activeElement.select()")
        responses = await page.run("answers")
        grown = (await _heap(page) - before) / 2**20
        missing = await page.run("document.querySelector('.log .note')?.textContent ?? ''")
    report.figure("lines a second of a log", LINES_A_SECOND)
    # What takes less than 16 ms is not among them.
    report.spread("a key is answered", responses or [0.016], p50=RESPONSE_SECONDS_MAX)
    report.figure("memory that the page takes in addition meanwhile", grown, unit="MiB", at_most=10)
    report.figure("lines left out", int("".join(filter(str.isdecimal, missing)) or 0))


async def _heap(page: Page) -> float:
    """Bytes that its script uses."""
    await page.call("HeapProfiler.collectGarbage")
    return float((await page.call("Runtime.getHeapUsage"))["usedSize"])


if __name__ == "__main__":
    if sys.argv[1:2] == ["--read"]:
        asyncio.run(_read(*json.loads(sys.argv[2])))
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pages")
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--tasks", type=int, default=5_000)
    parser.add_argument("--tabs", type=int, default=50)
    parser.add_argument("--changes", type=int, default=50, help="tasks that change in a second")
    parser.add_argument("--seconds", type=float, default=10)
    sys.exit(run("pages", measure, parser))
