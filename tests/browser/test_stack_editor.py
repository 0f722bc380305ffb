"""Editing a stack, and rolling it back. The manager is in this process, and runs no controllers."""

import asyncio
import json

import pytest
import pytest_asyncio

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from tests.browser.chromium import WAIT_TIMEOUT_SECONDS
from tests.browser.visits import OPERATOR, showing
from tests.builders import a_service

FILE = "document.querySelector('textarea')"
OUTCOME = "document.querySelector('dialog .refused, .said span')"


@pytest_asyncio.fixture(loop_scope="module")
async def visit(browser):
    """The dashboard, and the page of its stack "shop"."""
    web = a_service("shop_web", replicas=0)
    web.spec.labels[STACK_LABEL] = "shop"
    async with showing(browser, "/stacks/shop", web) as (pages, page):
        pages.node.control = lambda *_: pages.fixture.control.by(pb.Author(kind="token", name="ann"))
        yield pages, page


@pytest.fixture
def page(visit):
    return visit[1]


async def open_editor(page):
    await page.click("Edit", within="header.page")
    return await page.until(f"{FILE}?.value")


async def edit(page, old="image:1", new="image:2"):
    text = (await open_editor(page)).replace(old, new)
    await page.click("Compose file")
    await page.write(text)
    return text


async def deploy_an_edit(page):
    await edit(page)
    await page.click("Show the difference")
    await page.click("Deploy")
    await page.sees("shop was changed")
    await page.click("Close", within=".said")


async def test_unsaved_text_is_kept_on_other_pages_until_the_edit_is_cancelled(page):
    text = await edit(page)

    await page.click("Stacks", within="nav")
    await page.click("shop", within="table")
    assert await open_editor(page) == text

    await page.click("Show the difference")
    await page.sees("update service shop_web")
    await page.run("history.back()")
    assert await open_editor(page) == text

    await page.click("Cancel")
    assert "image:1" in await open_editor(page)


async def test_a_reload_asks_before_it_discards_unsaved_text(page):
    text = await edit(page)

    await page.run("void setTimeout(() => location.reload())")

    assert await asyncio.wait_for(page.questions.get(), WAIT_TIMEOUT_SECONDS) == "beforeunload"
    await page.call("Page.handleJavaScriptDialog", accept=False)
    assert await page.run(f"{FILE}.value") == text


async def test_a_deployed_edit_is_no_longer_unsaved(page):
    await deploy_an_edit(page)

    assert await page.run("dispatchEvent(new Event('beforeunload', { cancelable: true }))")


async def test_an_error_leads_to_its_numbered_line(page):
    wrong = "    imagee: image:1"
    text = await edit(page, "    image: image:1", "    # A comment\n" * 200 + wrong)
    number = text.splitlines().index(wrong) + 1
    await page.run(f"{FILE}.setSelectionRange(0, 0); {FILE}.scrollTop = 0")

    await page.click("Show the difference")

    await page.sees(f"compose.yml:{number}")
    selected = f"{FILE}.value.slice({FILE}.selectionStart, {FILE}.selectionEnd)"
    await page.until(f"document.activeElement === {FILE} && {selected} === {json.dumps(wrong)}", seconds=10)
    numbers = "document.querySelector('.editor .numbers')"
    await page.until(f"{FILE}.scrollTop > 0 && {numbers}.scrollTop === {FILE}.scrollTop")
    assert (await page.run(f"{numbers}.innerText")).split()[number - 1] == str(number)
    page.errors.clear()


async def test_a_successful_rollback_is_no_alert(page):
    await deploy_an_edit(page)

    await page.click("Roll back", within="header.page")
    await page.click("Roll back", within="dialog footer")

    assert await page.until(f"{OUTCOME}?.innerText") == "Done: swarmlet stack rollback shop"
    assert await page.run("document.querySelector('.said').role") == "status"

    await page.click("Roll back", within="header.page")
    await page.click("Roll back", within="dialog footer")

    await page.sees("Already back")


async def test_a_rollback_undoes_a_later_change_once_that_is_confirmed(visit):
    pages, page = visit
    await deploy_an_edit(page)
    await pages.log_in(**OPERATOR)
    await pages.act("service update", id="shop_web", image="image:3")
    await page.sees("image:3")

    await page.click("Roll back", within="header.page")
    await page.click("Roll back", within="dialog footer")

    assert "shop_web was changed since" in await page.until(f"{OUTCOME}?.parentNode.innerText")
    await page.sees("swarmlet stack rollback --force shop", seconds=10)
    await page.click("Roll back anyway")
    await page.sees("image:1")
