"""A lab of real daemons with something to look at, and a browser that is let into its dashboard."""

import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.browser.chromium import PROGRAM, Browser, a_browser
from tests.e2e.labs import Commands, running_lab

SHOP = """
services:
  web: {image: shop:1, command: sleep 3600, environment: {THEME: autumn}, configs: [site]}
  cart: {image: cart:1, command: "sh -c 'echo ready for orders; exec sleep 3600'", secrets: [key]}
configs: {site: {content: "listen 80;"}}
secrets: {key: {file: key.txt}}
"""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(__file__).parent not in item.path.parents:
            continue
        if not PROGRAM:
            item.add_marker(pytest.mark.skip(reason="needs Chromium: apt-get install chromium"))
        if pytest_asyncio.is_async_test(item):
            # They share a browser.
            item.add_marker(pytest.mark.asyncio(loop_scope="module"), append=False)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with a_browser() as started:
        yield started


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Commands]:
    # In memory, because the pages report a disk that other tests have made slow.
    location = "/dev/shm" if sys.platform == "linux" else "/tmp"
    with running_lab("--managers", "3", "--workers", "1", location=location) as commands:
        directory = tmp_path_factory.mktemp("shop")
        (directory / "shop.yml").write_text(SHOP)
        (directory / "key.txt").write_text("hunter2")
        deploy = ("stack", "deploy", "--detach", "--resolve-image", "never")
        commands.swarmlet(*deploy, "-c", str(directory / "shop.yml"), "shop")
        yield commands
