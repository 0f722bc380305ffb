"""Log downloads from the dashboard."""

from __future__ import annotations

import aiohttp
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from tests.builders import a_service
from tests.unit.dashboard.pages import the_pages
from tests.unit.engineapi.logs import ScriptedLogs, a_line


async def test_a_downloaded_log_that_ends_early_says_why() -> None:
    async with the_pages(a_service("web")) as pages:
        output = pb.ServiceLogsResponse(lines=[a_line("first")])
        pages.fixture.control.log_source = ScriptedLogs(
            output, failure=FailedPrecondition("the node is gone")
        )
        await pages.log_in()

        status, text = await pages.get("/api/logs?of=web")

        assert status == 200
        assert text == "2026-01-02T03:04:05.000000005Z t1 first\n# the node is gone\n"
        assert (await pages.get("/api/logs?of=nothing"))[0] == 404


async def test_a_log_download_that_crashes_midway_is_an_error_for_the_client() -> None:
    async with the_pages(a_service("web")) as pages:
        output = pb.ServiceLogsResponse(lines=[a_line("first")])
        pages.fixture.control.log_source = ScriptedLogs(
            output, failure=RuntimeError("a fault of the program")
        )
        await pages.log_in()

        with pytest.raises(aiohttp.ClientPayloadError):
            await pages.get("/api/logs?of=web")
