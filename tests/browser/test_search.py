"""The search of logs and the filter of events, on real daemons."""

import json
from collections.abc import Iterator

import pytest

from tests.browser.chromium import Page
from tests.browser.visits import visiting
from tests.e2e.labs import Commands, running_lab

pytestmark = pytest.mark.timeout(240)

LINES = "[...document.querySelectorAll('.lines span')].map((line) => line.textContent)"
SCRIPT = r"""
echo the first needle; echo an early complaint >&2; seq 1500
printf '%s\n' 'GET /item?id=7' 'costs $5 (net)' '[error] disk' 'a retro order'
printf '\033[31mWARN\033[0m Größe\n'
until [ -e "$0" ]; do sleep 0.1; done
echo hay; echo a late needle; exec sleep 3600
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Commands]:
    with running_lab("--managers", "1") as commands:
        commands.create("talker", "talker:1", "sh", "-c", SCRIPT, str(commands.directory / "continue"))
        yield commands


async def open_log(page: Page) -> None:
    await page.go(await page.run("location.origin") + "/logs?of=talker")
    await page.sees("Größe")
    await page.click("Search all lines")


async def shows(page: Page, *lines: str) -> None:
    await page.until(f"JSON.stringify({LINES}) === JSON.stringify({json.dumps(lines)})", seconds=15)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("/item?id=7", "GET /item?id=7"),
        ("$5", "costs $5 (net)"),
        ("5 (net)", "costs $5 (net)"),
        ("[error]", "[error] disk"),
        ("warn GRÖ", "WARN Größe"),
    ],
)
async def test_a_search_takes_text_as_it_is_shown(browser, lab, text, line):
    async with visiting(browser, lab) as page:
        await open_log(page)

        await page.write(text)

        await shows(page, line)


async def test_a_search_says_that_nothing_matches_and_ignores_the_names_of_tasks(browser, lab):
    async with visiting(browser, lab) as page:
        await open_log(page)

        await page.write("talker")

        await page.sees("No line matches", seconds=15)
        await shows(page)


async def test_only_stderr_shows_old_lines_too(browser, lab):
    async with visiting(browser, lab) as page:
        await open_log(page)

        await page.click("Only stderr")

        await shows(page, "an early complaint")


async def test_a_search_finds_old_lines_and_then_follows_new_ones(browser, lab):
    async with visiting(browser, lab) as page:
        await open_log(page)

        await page.write("needle")
        await shows(page, "the first needle")
        (lab.directory / "continue").touch()

        await shows(page, "the first needle", "a late needle")
        assert "No line matches" not in await page.run("document.body.innerText")


async def test_the_filter_of_events_matches_the_words_of_their_rows(browser, lab):
    lab.create("brief")
    lab.swarmlet(
        "service", "update", "--args", "false", "--update-failure-action=rollback", "brief", fails=True
    )
    lab.swarmlet("service", "rm", "brief")
    rows = "[...document.querySelectorAll('.events li:not(.day)')].map((row) => row.innerText)"

    async with visiting(browser, lab) as page:
        await page.click("Events", within="nav")
        await page.sees("brief: removed")
        for words in ("task failed", "rolled back", "removed"):
            await page.click("Filter events")
            await page.write(words)

            await page.until(f"{rows}.length && {rows}.every((row) => row.includes('{words}'))", seconds=10)
