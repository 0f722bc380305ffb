"""A rolling update and a failover of real tasks, as the page of their service shows them."""

import json

import pytest

from tests.browser.accessibility import AXE, in_all_looks
from tests.browser.chromium import Browser, Page
from tests.browser.visits import visiting
from tests.e2e.labs import Commands

pytestmark = pytest.mark.timeout(240)

FIGURES = (
    "[...document.querySelectorAll('.rollout dl > div')]"
    ".map((each) => each.innerText.split('\\n', 2).join(' '))"
)
TAGS = "[...document.querySelectorAll('table[aria-label=Tasks] th .tag')].map((tag) => tag.innerText).sort()"


async def shows(page: Page, script: str, *texts: str) -> None:
    await page.until(f"{script}.join() === {json.dumps(','.join(texts))}")


async def assert_accessible(page: Page) -> None:
    if AXE.exists():
        await page.run(AXE.read_text() + ";0")
        assert await in_all_looks(page, "the page") == {}
        await page.show_as(width=1400)


@pytest.mark.slow
async def test_an_update_shows_its_old_new_and_healthy_tasks_and_what_it_waits_for(
    browser: Browser, lab: Commands, tmp_path
) -> None:
    healthy = tmp_path / "healthy"
    lab.create("api", "api:1", "sleep", "3600", replicas=3)
    check = ("--health-cmd", f"test -e {healthy}", "--health-interval", "200ms", "--health-retries", "1000")
    update = ("service", "update", "--detach", "--no-resolve-image")

    async with visiting(browser, lab) as page:
        await page.click("Services", within="nav")
        await page.click("api", within="table")
        lab.swarmlet(*update, *check, "--image", "api:2", "--update-delay", "1h", "api")

        await page.sees("waits for its health check to pass")
        await shows(page, FIGURES, "Desired 3", "Old 2", "New 1", "Healthy 0", "Failed 0")
        await shows(page, TAGS, "new", "old", "old")
        await assert_accessible(page)

        healthy.touch()

        await page.sees("The next task follows after a delay of 1h")
        await shows(page, FIGURES, "Desired 3", "Old 2", "New 1", "Healthy 1", "Failed 0")

        # It changes no task, so the new one stays new.
        lab.swarmlet(*update, "--update-delay", "0s", "--update-monitor", "1h", "api")

        await shows(page, FIGURES, "Desired 3", "Old 0", "New 3", "Healthy 3", "Failed 0")
        await page.sees("The new tasks must keep running for 1h")

        lab.swarmlet(*update, "--update-monitor", "1s", "api")

        await page.until("!document.querySelector('.rollout, .tag')")
        assert "Tasks that moved" not in await page.run("document.body.innerText")


async def test_an_update_says_that_it_waits_for_its_budget(browser: Browser, lab: Commands) -> None:
    lab.create("members", "--max-unavailable", "1", "members:1", "sleep", "3600", replicas=3)
    lab.swarmlet("service", "update", "--detach", "--update-monitor", "1h", "--env-add", "A=b", "members")

    async with visiting(browser, lab) as page:
        await page.click("Services", within="nav")
        await page.click("members", within="table")

        await page.sees("at most 1 replica may be missing")
        await page.sees("To go on anyway: swarmlet service update")
        await assert_accessible(page)
    lab.swarmlet("service", "rm", "members")


async def test_the_overview_still_undoes_a_crashing_release_after_scaling(
    browser: Browser, lab: Commands
) -> None:
    lab.create("late", "late:1", "sleep", "3600")
    crashing = ("--image", "late:2", "--args", "sh -c 'sleep 4; exit 1'")
    lab.swarmlet("service", "update", "--no-resolve-image", *crashing, "late")
    lab.swarmlet("service", "scale", "--detach", "late=2")

    async with visiting(browser, lab) as page:
        await page.click("Roll back")
        await page.sees("Roll back late to revision 1")
        await page.click("Roll back", within="dialog")

        await page.until("!document.querySelector('dialog[open]')")
    lab.swarmlet("service", "wait", "late")
    assert [task["Image"] for task in lab.tasks("late")] == ["late:1"] * 2
    lab.swarmlet("service", "rm", "late")


async def test_a_drain_stays_the_reason_of_a_move_when_the_node_is_active_again(
    browser: Browser, lab: Commands
) -> None:
    lab.create("mover")
    (node,) = (task["Node"] for task in lab.tasks("mover"))
    why = "document.querySelector('table[aria-label=Moves] td.why')?.innerText"

    async with visiting(browser, lab) as page:
        await page.click("Nodes", within="nav")
        await page.click(node, within="table")
        lab.swarmlet("service", "rm", *({row["Name"] for row in lab.rows("service", "ls")} - {"mover"}))
        lab.swarmlet("node", "update", "--availability", "drain", node)
        await page.until("document.querySelector('.about').innerText.includes('drained')")
        reason = await page.until(why)

        lab.swarmlet("node", "update", "--availability", "active", node)

        await page.until("!document.querySelector('.about').innerText.includes('drained')")
        assert await page.run(why) == reason and "drained" in reason
    lab.swarmlet("service", "rm", "mover")


@pytest.mark.slow
async def test_after_a_failover_the_pages_say_which_task_moved_from_where_and_why(
    browser: Browser, lab: Commands
) -> None:
    lab.create("web", replicas=4)
    (name,) = (task["Name"] for task in lab.tasks("web") if task["Node"] == "worker1")
    moves = "document.querySelector('table[aria-label=Moves]')?.innerText"

    async with visiting(browser, lab) as page:
        lab.lab("kill", "worker1")
        (moved,) = lab.until(
            lambda: [each for each in lab.tasks("web") if each["Name"] == name and each["Node"] != "worker1"],
            "its stand-in",
        )

        await page.sees(f"{name} to {moved['Node']}")
        await assert_accessible(page)
        await page.click("Node worker1 is down")
        await page.until(f"{moves}?.includes('{name}')")
        await page.click(name, within="table[aria-label=Moves]")
        is_listed = f"{moves}?.includes('{name}\\tworker1\\t{moved['Node']}\\tits node was lost')"
        await page.until(is_listed)
        await assert_accessible(page)

        lab.lab("start", "worker1")

        lab.until(lambda: "node down" not in lab.errors("web"), "the lost task's own error")
        await page.until("document.querySelector('.brand .badge') === null")
        assert await page.run(is_listed)
