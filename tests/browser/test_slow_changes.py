"""What users do on a page while the manager still works on their request."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.labels import STACK_LABEL
from swarmlet.dashboard import stacks
from tests.browser.chromium import Browser, Page
from tests.browser.visits import following
from tests.builders import a_cluster, a_node, a_service
from tests.unit.dashboard.pages import the_pages

OPERATOR = pb.AccessToken(name="ann", role=pb.ACCESS_ROLE_OPERATOR)
FAILURE = "shop_db is not up after 120 s"


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser) -> AsyncIterator[Page]:
    """The page of the stack "shop"."""
    service = a_service("shop_web", replicas=0)
    service.spec.labels[STACK_LABEL] = "shop"
    async with the_pages(a_cluster(feature_level=FEATURE_LEVEL), a_node("one"), service) as pages:
        async with following(browser, f"{pages.origin}/login#{pages.authenticator.link(OPERATOR)}") as page:
            await page.click("Stacks", within="nav")
            await page.click("shop", within="table")
            yield page
            # Browsers complain of every refused request.
            assert all("/api/act" in error for error in page.errors)
            page.errors.clear()


def fail_later(monkeypatch: pytest.MonkeyPatch, name: str) -> asyncio.Event:
    """Makes the function with that name fail, once the returned event is set."""
    is_due = asyncio.Event()

    async def fail(*_: object, **__: object) -> None:
        await is_due.wait()
        raise FailedPrecondition(FAILURE)

    monkeypatch.setattr(name, fail)
    return is_due


async def edit_the_image(page: Page) -> None:
    await page.click("Edit")
    text = await page.until("document.querySelector('textarea')?.value")
    await page.click("Compose file")
    await page.write(text.replace("image:1", "image:2"))


async def test_a_change_that_fails_after_its_dialog_was_closed_is_reported(page: Page, monkeypatch) -> None:
    is_due = fail_later(monkeypatch, "swarmlet.dashboard.actions.plan_rollback")
    await page.click("Roll back", within="header.page")
    await page.click("Roll back", within="dialog[open]")
    await page.sees("One moment")
    await page.press("Escape")
    await page.until("!document.querySelector('#change')")

    is_due.set()

    await page.sees(f"swarmlet stack rollback shop\n{FAILURE}", seconds=5)


async def test_a_deployment_that_fails_after_its_editor_was_closed_is_reported(
    page: Page, monkeypatch
) -> None:
    is_due = fail_later(monkeypatch, "swarmlet.dashboard.stacks.carry_out")
    await edit_the_image(page)
    await page.click("Show the difference")
    await page.click("Deploy")
    await page.sees("Deploying")
    await page.click("Services", within="nav")
    await page.sees("Only with problems")

    is_due.set()

    await page.sees(FAILURE, seconds=5)


async def test_the_stack_file_cannot_change_while_its_diff_is_computed(page: Page, monkeypatch) -> None:
    is_pinning, is_pinned = asyncio.Event(), asyncio.Event()

    async def pin_image(*_: object) -> list[str]:
        is_pinning.set()
        await is_pinned.wait()
        return []

    monkeypatch.setattr(stacks, "pin_image", pin_image)
    await edit_the_image(page)
    await page.click("Show the difference")
    await is_pinning.wait()

    await page.click("Compose file")
    await page.type("unseen")
    is_pinned.set()

    assert "unseen" not in await page.until("document.querySelector('a[download]')?.href")
