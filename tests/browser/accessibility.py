"""Checks a page's appearance and accessibility."""

from pathlib import Path

from tests.browser.chromium import Page
from tests.browser.looks import LOOKS

TOOLS = Path(__file__).parents[2] / "tools" / "dashboard"
AXE = TOOLS / "node_modules" / "axe-core" / "axe.min.js"


async def findings(page: Page, *, only_colours: bool) -> list[str]:
    """What axe-core finds wrong, and what is wider than the screen."""
    rules = ", runOnly: ['color-contrast']" if only_colours else ""
    found = await page.run(
        f"axe.run(document, {{resultTypes: ['violations']{rules}}}).then((found) => found.violations.flatMap("
        "({id, nodes}) => `${id}, ${nodes.length} times: ${nodes[0].html} ${nodes[0].failureSummary}`))"
    )
    width = await page.run("document.documentElement.scrollWidth - innerWidth")
    return [*found, *([f"{width} pixels wider than the screen"] if width > 0 else [])]


async def in_all_looks(page: Page, what: str) -> dict[str, list[str]]:
    """What is wrong with what the page shows, by how it is looked at."""
    wrong = {}
    for number, (width, theme) in enumerate(LOOKS):
        await page.show_as(width=width, theme=theme)
        # The other theme of the same size has nothing else that is new.
        if found := await findings(page, only_colours=number % 2 == 1):
            wrong[f"{what} {theme} {width}"] = found
    return wrong
