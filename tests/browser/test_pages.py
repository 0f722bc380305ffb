"""Every page and every action, as people see and use them."""

import getpass
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from swarmlet.dashboard.actions import ACTIONS
from tests.browser.accessibility import AXE, TOOLS, in_all_looks
from tests.browser.chromium import Browser, Page
from tests.browser.looks import PAGES
from tests.browser.visits import visiting
from tests.e2e.labs import Commands

pytestmark = pytest.mark.timeout(240)
needs_packages = pytest.mark.skipif(not AXE.exists(), reason="needs `npm ci` in tools/dashboard")
FIRST_LOAD_BYTES_MAX = 60_000


@needs_packages
async def test_every_page_is_accessible_in_both_themes_and_on_a_phone(
    browser: Browser, lab: Commands
) -> None:
    wrong: dict[str, list[str]] = {}
    axe = AXE.read_text() + ";0"
    async with visiting(browser, lab) as page:
        first_load = sum(page.received.values())
        assert first_load < FIRST_LOAD_BYTES_MAX, dict(page.received)
        await page.run(axe)
        for address in PAGES:
            # As a click on a link does.
            await page.run(f"history.pushState(null, '', {json.dumps(address)})")
            await page.run("dispatchEvent(new PopStateEvent('popstate'))")
            await page.until("document.querySelector('#main h1')")
            await page.until("!document.querySelector('textarea:disabled')")
            wrong |= await in_all_looks(page, address)
        await page.run("history.back()")
        await page.show_as(width=1400)
        await page.click("Services", within="nav")
        await page.click("shop_web", within="table")
        await page.click("Update", within="header.page")
        await page.sees("One NAME=VALUE per line")
        wrong |= await in_all_looks(page, "a dialog")
        await page.press("Escape")
        await page.show_as(width=1400)
        shell = await page.until("document.querySelector('a[aria-label^=Shell]')?.href")
        await page.click("Log out")
        await page.sees("Or use an access token")
        wrong |= await in_all_looks(page, "/login")
    async with visiting(browser, lab) as page:
        await page.go(shell)
        await page.sees("Connected")
        await page.run(axe)
        wrong |= await in_all_looks(page, "/shell")
    assert not wrong, json.dumps(wrong, indent=1)


async def change(
    page: Page, button: str, command: str, *, within: str = "header.page", **fields: str
) -> None:
    """Asks for it, fills in what is asked for in turn, and agrees to the command line that is shown."""
    await page.click(button, within=within)
    for label, text in fields.items():
        await page.click(label.title(), within="dialog")
        await page.write(text)
    await page.until(f"document.querySelector('dialog .command code')?.innerText === {json.dumps(command)}")
    await page.click(button, within="dialog footer")
    await page.sees(f"{'Begun' if button == 'Drain' else 'Done'}: {command}")


async def test_every_action_works_from_the_page_and_shows_its_command_line(
    browser: Browser, lab: Commands
) -> None:
    lab.swarmlet("node", "update", "--availability", "drain", "worker1")
    lab.create("web", "web:1", "sh", "-c", "echo serving $COLOUR; exec sleep 3600", replicas=1)
    lab.swarmlet("network", "create", "--driver", "overlay", "unused")
    for noun in ("secret", "config"):
        lab.swarmlet(noun, "create", f"old-{noun}", "-", stdin="hello")
    (lab.directory / "tiny.yml").write_text("services: {one: {image: 'one:1', command: sleep 3600}}")
    file = str(lab.directory / "tiny.yml")
    lab.swarmlet("stack", "deploy", "--detach", "--resolve-image", "never", "-c", file, "tiny")

    def force_update() -> int:
        spec = json.loads(lab.swarmlet("service", "inspect", "web"))[0]["Spec"]
        return int(spec["TaskTemplate"].get("ForceUpdate", 0))

    async with visiting(browser, lab) as page:
        await page.click("Services", within="nav")
        await page.click("web", within="table")
        await page.sees("serving")

        await change(page, "Scale", "swarmlet service scale web=6", replicas="6")
        await page.sees("6 of 6")
        update = "swarmlet service update --image web:2 --env-add 'COLOUR=deep red' web"
        await change(page, "Update", update, image="web:2", environment="COLOUR=deep red")
        await page.sees("serving deep red")
        await page.click("Search and download")
        await page.click("Search all lines")
        await page.write("Deep red")
        await page.until("document.querySelectorAll('.lines > div').length === 6")
        log = await page.run(
            "fetch(document.querySelector('a[download]').href).then((found) => found.text())"
        )
        assert log.count("serving deep red\n") == 6
        await page.click("Open the service")
        await page.sees("web:2")
        await change(page, "Restart", "swarmlet service restart web")
        # One was before the update, and one before this.
        await page.until("document.querySelector('table').innerText.split('2 earlier').length === 7")
        assert force_update() == 1
        await change(page, "Roll back", "swarmlet service rollback web")
        assert not force_update()
        # All are in their places before there is another.
        await page.until("document.querySelector('table').innerText.split('3 earlier').length === 7")

        await page.click("Nodes", within="nav")
        await page.click("worker1", within="table")
        await change(page, "Activate", "swarmlet node update --availability active worker1")
        await page.sees("ready")
        # It has nothing, and the others have two tasks each.
        await page.click("Services", within="nav")
        await page.click("web", within="table")
        await change(page, "Rebalance", "swarmlet service rebalance web")
        await page.until("document.querySelector('table').innerText.includes('worker1')")
        await change(page, "Remove", "swarmlet service rm web")
        await page.until("location.pathname === '/services'")
        assert "web" not in [row["Name"] for row in lab.rows("service", "ls")]

        await page.click("Nodes", within="nav")
        await page.click("worker1", within="table")
        await change(page, "Pause", "swarmlet node update --availability pause worker1")
        await page.sees("paused")
        await change(page, "Drain", "swarmlet node update --availability drain worker1")
        await page.sees("drained")
        role = "document.querySelector('.about > span:last-child').innerText"
        await change(page, "Promote", "swarmlet node promote worker1")
        await page.until(f"{role} === 'manager'")
        await change(page, "Demote", "swarmlet node demote worker1")
        await page.until(f"{role} === 'worker'")
        await change(page, "Remove", "swarmlet node rm --force worker1")
        await page.until("location.pathname === '/nodes'")
        assert "worker1" not in [row["Hostname"] for row in lab.rows("node", "ls")]

        await page.click("Networks", within="nav")
        await page.click("Diagnose")
        await page.until(
            "document.querySelector('.findings')?.innerText.includes('manager1, manager2, manager3: ')"
        )
        await page.click("unused", within="table")
        await change(page, "Remove", "swarmlet network rm unused")
        await page.click("Secrets, configs", within="nav")
        for noun in ("secret", "config"):
            row = f"table[aria-label={noun.title()}s] tbody:has(th:first-child)"
            await page.until(f"document.querySelector('{row}')?.innerText.includes('old-{noun}')")
            await change(page, "Remove", f"swarmlet {noun} rm old-{noun}", within=row)
            await page.until(f"!document.querySelector('#main').innerText.includes('old-{noun}')")
        await page.click("Stacks", within="nav")
        await page.click("tiny", within="table")
        (lab.directory / "tiny.yml").write_text("services: {one: {image: 'one:2', command: sleep 3600}}")
        lab.swarmlet("stack", "deploy", "--detach", "--resolve-image", "never", "-c", file, "tiny")
        await page.sees("one:2")
        await change(page, "Roll back", "swarmlet stack rollback tiny")
        assert [row["Image"] for row in lab.rows("stack", "services", "tiny")] == ["one:1"]
        await change(page, "Remove", "swarmlet stack rm tiny")
        await page.until("location.pathname === '/stacks'")
        assert "tiny" not in lab.swarmlet("stack", "ls")

    log = (lab.directory / "manager1" / "daemon.log").read_text()
    done = set(re.findall(r"event='the dashboard was used'.* action='([\w ]+)'", log))
    # Those have tests of their own.
    assert {*done, "stack deploy", "service promote"} == {*ACTIONS}


async def test_a_stack_edit_shows_the_diff_before_it_is_deployed(browser: Browser, lab: Commands) -> None:
    async with visiting(browser, lab) as page:
        await page.click("Stacks", within="nav")
        await page.click("shop", within="table")
        await page.click("Edit")
        await page.until("document.querySelector('textarea')?.value.includes('THEME: autumn')")
        text = await page.run("document.querySelector('textarea').value")
        assert "hunter2" not in text
        await page.click("Compose file")
        await page.write(text.replace("autumn", "winter"))
        await page.click("Show the difference")
        await page.sees("update service shop_web")
        assert await page.run("document.querySelector('.diff ins').textContent") == "+      THEME: winter\n"
        await page.click("Deploy")
        await page.sees("shop was changed")

    assert "THEME=winter" in lab.swarmlet("service", "inspect", "shop_web")


async def test_the_service_page_opens_a_shell_in_a_task_but_not_for_viewers(
    browser: Browser, lab: Commands
) -> None:
    async with visiting(browser, lab) as page:
        await page.click("Services", within="nav")
        await page.click("shop_cart")
        shell = await page.until("document.querySelector('a[aria-label^=Shell]')?.href")
        await page.go(shell)
        await page.sees("Connected")
        await page.type("echo $((6*7))")
        await page.press("Enter")
        await page.until("document.querySelector('.xterm-accessibility')?.innerText.includes('42')")

    async with visiting(browser, lab, "--role", "viewer") as page:
        await page.click("Services", within="nav")
        await page.click("shop_cart")
        await page.sees("ready for orders")
        assert not await page.run("document.querySelector('a[aria-label^=Shell], header.page button')")


async def test_a_broken_image_is_found_and_rolled_back_in_four_clicks(
    browser: Browser, lab: Commands
) -> None:
    lab.create("api", "api:1", "sleep", "3600", replicas=2)
    broken = "sh -c 'echo config: unknown key listen_adress, line 12 >&2; exit 1'"
    lab.swarmlet(
        "service", "update", "--detach", "--no-resolve-image", "--image", "api:2", "--args", broken, "api"
    )

    async with visiting(browser, lab) as page:
        # The reason and the log line are on the first page.
        await page.sees("The update of api is paused")
        await page.sees("non-zero exit (1)")
        await page.sees("unknown key listen_adress, line 12")

        await page.click("The update of api is paused")
        # The overview has that line and such a button too.
        await page.sees("Search and download")
        await page.until("document.querySelector('[role=log]')?.innerText.includes('line 12')")
        await page.click("Roll back")
        await page.sees("+ Image: api:1")
        await page.click("Roll back", within="dialog")
        await page.sees("2 of 2")
        assert page.clicks <= 4

        await page.click("Overview", within="nav")
        await page.sees("All is well")


async def test_a_services_history_shows_authors_and_can_restore_a_revision(
    browser: Browser, lab: Commands
) -> None:
    lab.create("blog", "blog:1", "sleep", "3600")
    for change in (("--no-resolve-image", "--image", "blog:2"), ("--env-add", "KEY=hunter2")):
        lab.swarmlet("service", "update", "--detach", *change, "blog")
    user = getpass.getuser()

    async with visiting(browser, lab, "--role", "viewer") as page:
        await page.click("Services", within="nav")
        await page.click("blog")
        await page.click("Details of revision 3")
        await page.sees("+ Env[KEY]: (shown to operators)")
        assert "Roll back" not in await page.run("document.body.innerText")

    async with visiting(browser, lab) as page:
        await page.click("Services", within="nav")
        await page.click("blog")
        await page.sees("image blog:1 -> blog:2")
        await page.sees(f"user:{user}")
        await page.click("Roll back to revision 1")
        await page.sees('- Env[KEY]: "hunter2"')
        await page.sees("swarmlet service rollback --to 1 blog")
        await page.click("Roll back", within="dialog")
        await page.sees("rollback to 1: image blog:2 -> blog:1, env KEY removed")

        await page.click("Events", within="nav")
        await page.sees(f"by link:{user}")
    lab.swarmlet("service", "rm", "blog")


async def test_a_held_update_is_shown_and_promoted(browser: Browser, lab: Commands) -> None:
    lab.create("shop", "--update-canary", "1", "--pre-start", "true", "shop:1", "sleep", "3600", replicas=2)
    lab.swarmlet("service", "update", "--no-resolve-image", "--image", "shop:2", "shop")

    async with visiting(browser, lab) as page:
        await page.click("Services", within="nav")
        await page.sees("waits to be promoted")
        await page.click("shop")
        await page.sees("1 of 2 tasks on the new revision")
        await page.click("Promote")
        await page.click("Promote", within="dialog")
        await page.until("!document.querySelector('#main').innerText.includes('waits to be promoted')")

    lab.until(lambda: [task["Image"] for task in lab.tasks("shop")] == ["shop:2"] * 2, "the update")


async def test_services_with_the_same_problem_share_one_entry_that_links_to_each(
    browser: Browser, lab: Commands
) -> None:
    names = [f"zoned{number}" for number in range(8)]
    create = ("service", "create", "--detach", "--no-resolve-image", "--constraint", "node.labels.zone==none")
    async with visiting(browser, lab) as page:
        try:
            for name in names:
                lab.swarmlet(*create, "--name", name, "db:1", "sleep", "3600")

            await page.sees("8 services wait for a node: zoned0, zoned1, zoned2 and 5 more")
            await page.sees("services are down: zoned0")
            await page.click("Show all 8")
            await page.click("zoned7 does not run")
            await page.until("document.querySelector('section.problem')?.innerText.includes('zoned7')")
        finally:
            lab.swarmlet("service", "rm", *names)


async def test_pages_name_a_down_node_and_show_stale_state_and_advice_without_quorum(
    browser: Browser, lab: Commands
) -> None:
    lab.create("db", "db:1", "sleep", "3600", replicas=3)
    async with visiting(browser, lab) as page:
        await page.sees("All is well")
        lab.create("pinned", "db:1", "sleep", "3600")
        pin = ("--update-monitor", "1s", "--constraint-add", "node.hostname==manager3")
        lab.swarmlet("service", "update", *pin, "pinned")

        lab.lab("kill", "manager3")

        await page.until("document.querySelector('.consequences')?.innerText.includes('pinned still runs')")
        await page.sees("One thing needs you")
        assert "Roll back" not in await page.run("document.querySelector('.problems').innerText")
        await page.sees("Node manager3 is down")
        await page.click("Node manager3 is down")
        await page.sees("Its daemon does not respond")
        # Its tasks run elsewhere by now, or soon will.
        await page.click("Services", within="nav")
        await page.until("document.querySelector('table').innerText.match(/db\\ndb:1\\s+3 of 3/)")

        lab.lab("kill", "manager2")

        await page.sees("This is the last known state")
        await page.click("What to do")
        await page.sees("The managers have no majority: nothing can be changed")
        # Who is missing, and what to do about it.
        await page.sees("2 of 3 managers are unreachable (manager2 at")
        await page.sees('swarmlet swarm init --force-new-cluster" on manager1')
        await page.sees("there will be two swarms")
        await page.click("Services", within="nav")
        await page.sees("shop_web")

        lab.lab("start", "manager2")

        await page.until("!document.querySelector('.stale')")


@needs_packages
def test_vendored_files_match_the_build_of_their_packages() -> None:
    # Node.js may be a package of Python's.
    path = f"{os.environ['PATH']}:{Path(sys.executable).parent}"
    made = subprocess.run(
        [TOOLS / "make_vendor.sh", "--check"],
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )

    assert (made.returncode, made.stdout + made.stderr) == (0, "")
