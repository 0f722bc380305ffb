"""A page that came through `swarmlet dashboard`'s tunnel, when its manager restarts or is lost."""

import asyncio
import tempfile
from pathlib import Path

import pytest

from tests.browser.visits import following
from tests.e2e.clients.ssh_user import User, urls_of
from tests.sshd import SSH, SSHD

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (SSH and SSHD), reason="needs OpenSSH's client and server"),
    pytest.mark.timeout(600),
]


@pytest.fixture
def user(lab):
    with tempfile.TemporaryDirectory(prefix="s", dir="/tmp") as name:
        user = User(Path(name), lab)
        yield user
        user.disconnect()


async def test_an_open_page_stays_logged_in_and_live(browser, lab, user):
    with user.link_to("manager1") as first, user.link_to("manager2") as second:
        user.swarmlet("-H", urls_of(first), "version")
        second.delay_seconds = 0.1
        with user.running("dashboard", hosts=urls_of(first, second)) as dashboard:

            async def reconnected():
                return await asyncio.to_thread(
                    next, (line for line in dashboard.stderr if "now leads" in line)
                )

            async with following(browser, dashboard.stdout.readline().strip()) as page:
                await page.sees("manager1,")
                await page.click("Services", within="nav")

                first.is_silent = True

                assert f":{second.port}." in await reconnected()
                await page.sees("manager2,")

                lab.lab("kill", "manager2")
                lab.lab("start", "manager2")

                await reconnected()
                lab.create("later", "none", "sleep", "1000", replicas=0)
                await page.sees("later")
                page.errors.clear()


async def test_the_tunnel_switches_away_from_a_demoted_manager(browser, lab, user):
    with user.link_to("manager3") as first, user.link_to("manager2") as second:
        user.swarmlet("-H", urls_of(first), "version")
        second.delay_seconds = 0.1
        with user.running("dashboard", hosts=urls_of(first, second)) as dashboard:
            async with following(browser, dashboard.stdout.readline().strip()) as page:
                await page.sees("manager3,")

                lab.swarmlet("node", "demote", "manager3")

                await page.until("document.querySelector('.foot')?.innerText.includes('manager2,')")
                page.errors.clear()
