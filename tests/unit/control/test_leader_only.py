"""A manager confirms its leadership before it calls agents, since it may have been deposed."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader
from tests.builders import a_node, a_service, a_task
from tests.unit.control.fakes import ControlFixture, make_fixture


async def a_command() -> AsyncIterator[pb.ExecRequest]:
    yield pb.ExecRequest(reference="web", spec=pb.ExecSpec(command=["ls"]))


@pytest.mark.parametrize(
    "ask",
    [
        lambda fixture: fixture.control.service_logs(
            pb.ServiceLogsRequest(reference="web", options=pb.LogOptions(stdout=True))
        ),
        lambda fixture: fixture.control.diagnose_networks(pb.DiagnoseNetworksRequest()),
        lambda fixture: fixture.control.exec(a_command()),
        lambda fixture: fixture.control.service_stats(pb.ServiceStatsRequest(references=["web"])),
        lambda fixture: fixture.control.disk_usage(pb.DiskUsageRequest()),
        lambda fixture: fixture.control.prune(pb.PruneRequest()),
    ],
    ids=["logs", "diagnosis", "command", "stats", "disk usage", "prune"],
)
async def test_no_node_is_queried_before_the_leadership_is_confirmed(
    ask: Callable[[ControlFixture], AsyncGenerator[object]],
) -> None:
    web = a_service("web", id="w")
    fixture = make_fixture(web, a_node("one", id="n"), a_task(web, node_id="n"))
    fixture.agents.answers["n"] = [pb.AgentAnswer()]

    async def barrier() -> None:
        raise NotLeader("two:2377")

    fixture.consensus.barrier = barrier  # type: ignore[method-assign]

    with pytest.raises(NotLeader):
        await anext(ask(fixture))

    assert (fixture.logs.asked, fixture.reports.asked, fixture.agents.asked) == ([], [], [])
