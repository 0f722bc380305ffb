"""The plots of the last hour, and the names on the map."""

import pytest

from tests.browser.chromium import Browser
from tests.browser.visits import visiting
from tests.e2e.labs import Commands

pytestmark = pytest.mark.timeout(240)

MARKS = "[...document.querySelectorAll('.plot b')].map((each) => each.title).join()"


@pytest.mark.slow
async def test_node_metrics_are_plotted_with_deployment_markers(browser: Browser, lab: Commands) -> None:
    lab.swarmlet("service", "update", "--detach", "--no-resolve-image", "--image", "shop:2", "shop_web")
    async with visiting(browser, lab) as page:
        origin = await page.run("location.origin")
        await page.go(f"{origin}/services/shop_web")

        await page.until("/peak [\\d.]+ [KM]iB/.test(document.body.innerText)", seconds=120)
        assert "shop_web #2: shop:2" in await page.run(MARKS)

        await page.go(f"{origin}/map")
        await page.sees("shop_web.1")
        await page.run("document.querySelector('.card:has(a[title^=shop_web]) > a').click()")
        await page.until(f"{MARKS}.includes('shop_web #2')")
        await page.until("/peak [\\d.]+ [KM]iB/.test(document.body.innerText)", seconds=120)
