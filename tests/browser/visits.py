"""Opens dashboard pages in a browser."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from tests.browser.chromium import Browser, Page
from tests.builders import a_cluster, a_node
from tests.e2e.labs import Commands
from tests.unit.dashboard.pages import the_pages

OPERATOR = {"name": "ann", "role": pb.ACCESS_ROLE_OPERATOR}
ONE, TWO = a_node("one", id="one"), a_node("two", id="two")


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


@asynccontextmanager
async def showing(browser, path, *objects):
    """Yields the dashboard of a swarm with the objects, and an operator's page at `path`."""
    async with the_pages(a_cluster(feature_level=FEATURE_LEVEL), ONE, TWO, *objects) as pages:
        secret = pages.authenticator.link(pb.AccessToken(**OPERATOR))
        async with following(browser, f"{pages.origin}/login#{secret}") as page:
            await page.go(pages.origin + path)
            yield pages, page
