"""Opens dashboard pages in a browser."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from tests.browser.chromium import Browser, Page
from tests.e2e.labs import Commands


@asynccontextmanager
async def following(browser: Browser, link: str) -> AsyncIterator[Page]:
    """A tab on the overview, of somebody who followed a link. Its console must stay empty."""
    page = await browser.page()
    await page.go(link)
    await page.until("document.querySelector('#main h1')")
    yield page
    assert page.errors == []
    await page.close()


def visiting(browser: Browser, lab: Commands, *flags: str) -> AbstractAsyncContextManager[Page]:
    return following(browser, lab.swarmlet("dashboard", *flags, node="manager1").strip())
