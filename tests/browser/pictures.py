"""Makes the pictures in docs/pictures anew, of a real lab: `python -m tests.browser.pictures`

With a directory as argument it puts every page there, in both themes, on a large and on a small screen: to be
looked at after a change of the looks.
"""

import asyncio
import re
import sys
from pathlib import Path

from tests.browser.chromium import Page, a_browser
from tests.browser.looks import LOOKS, PAGES
from tests.e2e.labs import Commands, running_lab

PICTURES = Path(__file__).parents[2] / "docs" / "pictures"
STACK = """
services:
  web: {image: "shop/web:2.3", command: sleep 3600, deploy: {replicas: 6, resources: {limits: {memory: 64M}}}}
  cart: {image: "shop/cart:1.9", command: sleep 3600, deploy: {replicas: 4}}
  search: {image: "shop/search:5.0", command: sleep 3600, deploy: {replicas: 3}}
  worker: {image: "shop/worker:2.3", command: sleep 3600, deploy: {replicas: 8}}
"""
WRONG = "sh -c 'echo config.yml: unknown key listen_adress in line 12 >&2; exit 1'"
VIEWS = (("overview", "/", "unknown key"), ("service", "/services/shop_web", "peak"))
"""Name, address, and a text that is there once the page is complete."""
AN_HOUR = """
const parse = JSON.parse;
JSON.parse = (text) => {
  const found = parse(text), plots = found?.plots;
  const noise = (x) => Math.sin(x / 9) + Math.sin(x * 1.7) / 2 + Math.sin(x * x) / 2;
  for (const use of Object.values(found?.use?.services ?? {})) use.splice(0, 2, 43, 121 * 2 ** 20);
  for (const use of Object.values(found?.use?.tasks ?? {})) use.splice(0, 2, 7, 20.2 * 2 ** 20);
  if (!plots?.cpu) return found;
  const isBad = (x) => x > 42 && x <= 84;
  plots.cpu = plots.cpu.map((_, x) => (isBad(x) ? 96 + 12 * noise(x) : 42 + 6 * noise(x)));
  plots.memory = plots.memory.map((_, x) => (120 + noise(x) + (isBad(x) ? 5 * (x - 42) : 0)) * 2 ** 20);
  plots.deployments = [42, 84].map((x, n) => ({
    at: plots.until - (120 - x) * plots.step, service: "shop_web", revision: 7 + n, rollback: n > 0,
  }));
  return found;
};
"""
"""The lab is a minute old, so the plots get a made-up hour: a bad deployment, and its rollback."""


def _prepare(lab: Commands) -> None:
    (lab.directory / "shop.yml").write_text(STACK)
    deploy = ("stack", "deploy", "--resolve-image", "never", "-c", str(lab.directory / "shop.yml"))
    lab.swarmlet(*deploy, "shop")
    lab.create("payments", "payments:4.1", "sleep", "3600", replicas=3)
    update = ("service", "update", "--detach", "--no-resolve-image", "--restart-delay", "20s")
    lab.swarmlet(*update, "--image", "payments:4.2", "--args", WRONG, "payments")


async def _take_all(page: Page, directory: Path) -> None:
    origin = await page.run("location.origin")
    for address in PAGES:
        await page.go(origin + address)
        await page.until("document.querySelector('#main h1')")
        # What tasks use and say comes a moment later.
        await asyncio.sleep(1.5)
        name = re.sub(r"\W+", "-", address).strip("-") or "overview"
        for width, theme in LOOKS:
            await page.show_as(width=width, theme=theme)
            await page.picture(directory / f"{name}-{theme}-{width}.png")


async def _take(lab: Commands, directory: Path | None) -> None:
    async with a_browser() as browser:
        page = await browser.page()
        await page.go(lab.swarmlet("dashboard", node="manager1").strip())
        await page.sees("unknown key")
        if directory is not None:
            await page.call("Page.addScriptToEvaluateOnNewDocument", source=AN_HOUR)
            await _take_all(page, directory)
            return
        origin = await page.run("location.origin")
        for name, address, text in VIEWS:
            if name == "service":
                await page.call("Page.addScriptToEvaluateOnNewDocument", source=AN_HOUR)
            await page.show_as(width=1280, height=800, scale=1.5)
            await page.go(origin + address)
            await page.sees(text)
            await page.until("!document.querySelector('.figures')?.innerText.includes('…')")
            await page.until("!document.querySelector('.plot') || document.querySelector('tbody .bar')")
            await page.run("document.querySelector('.plots')?.scrollIntoView({block: 'nearest'})")
            await page.picture(PICTURES / f"{name}.png")
        await _take_of_changes(lab, page, origin)


async def _take_of_changes(lab: Commands, page: Page, origin: str) -> None:
    """An update whose third task never gets healthy, and then the loss of a manager."""
    await page.show_as(width=1280, height=800, scale=1.5)
    lab.swarmlet("service", "rm", "payments")
    check = ("--health-cmd", "test $SLOT -le 2", "--env-add", "SLOT={{.Task.Slot}}")
    update = ("service", "update", "--detach", "--no-resolve-image", "--health-interval", "1s")
    lab.swarmlet(*update, *check, "--health-retries", "1000", "--image", "shop/cart:2.0", "shop_cart")
    await page.go(f"{origin}/services/shop_cart")
    await page.sees("shop_cart.3 on")
    await page.sees("waits for its health check")
    await page.picture(PICTURES / "update.png")
    lab.swarmlet("service", "rm", "shop_cart")
    lab.create("shop_db", "--constraint", "node.hostname==manager3", "postgres:17", "sleep", "3600")
    lab.lab("kill", "manager3")
    await page.go(origin)
    await page.sees("Whether shop_db still runs")
    await page.sees("Moved:")
    await page.sees("One thing needs you")
    await page.until("!document.querySelector('.figures')?.innerText.includes('…')")
    await page.picture(PICTURES / "failover.png")


def main() -> None:
    directory = Path(sys.argv[1]) if sys.argv[1:] else None
    (directory or PICTURES).mkdir(exist_ok=True)
    with running_lab("--managers", "3", "--workers", "2") as lab:
        _prepare(lab)
        asyncio.run(_take(lab, directory))


if __name__ == "__main__":
    main()
