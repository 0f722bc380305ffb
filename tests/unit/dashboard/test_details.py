"""Log downloads and other details from the dashboard."""

import aiohttp
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from tests.builders import a_node, a_service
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


async def test_kinds_that_cannot_be_inspected_are_not_found() -> None:
    async with the_pages() as pages:
        await pages.log_in()

        for kind in ("certificate", "volume_claim", "followed_tag"):
            assert (await pages.get(f"/api/inspect/{kind}/any"))[0] == 404


async def test_only_operators_get_the_values_of_the_labels_of_nodes() -> None:
    node = a_node("one")
    node.spec.labels["note"] = "hunter2"
    async with the_pages(node) as pages:
        for role in (pb.ACCESS_ROLE_OPERATOR, pb.ACCESS_ROLE_VIEWER):
            await pages.log_in(role=role)
            for path in ("/api/inspect/node/one", "/api/node-labels"):
                assert ("hunter2" in str(await pages.get(path))) == (role == pb.ACCESS_ROLE_OPERATOR)
        async with pages.tab() as tab:
            assert "hunter2" not in str(await tab.until("snapshot"))
