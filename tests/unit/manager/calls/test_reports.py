"""Reports of networks, collected from agents in memory."""

import asyncio
import random

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, NotFound
from swarmlet.manager.calls import reports
from swarmlet.manager.calls.reports import ReportCollector
from swarmlet.manager.dispatcher import session_registry
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.validation import NETWORK_REPORT_BYTES_MAX
from swarmlet.store.store import Store
from tests.builders import NOW, a_node, make_store
from tests.unit.manager.dispatcher.fakes import TIMEOUT_SECONDS, FakeAgent, leading

NETWORKS = ("net-front", "net-ingress")


def a_collector(store: Store, dispatcher: Dispatcher) -> ReportCollector:
    return ReportCollector(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(2))


class Asking:
    """Somebody who wants every node's report."""

    def __init__(self, collector: ReportCollector) -> None:
        self._collector = collector
        self._asking = asyncio.create_task(self._send_request())
        self.reports: dict[str, pb.NodeNetworkReport] = {}

    async def _send_request(self) -> None:
        async for report in self._collector.network_reports(NETWORKS, "service"):
            self.reports[report.node_id] = report

    async def done(self) -> dict[str, pb.NodeNetworkReport]:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await self._asking
        return self.reports

    async def leave(self) -> None:
        self._asking.cancel()
        await asyncio.gather(self._asking, return_exceptions=True)


async def examined(agent: FakeAgent) -> pb.NetworkExamination:
    await agent.until(lambda: bool(agent.examinations))
    return agent.examinations[-1]


@pytest.mark.integration
async def test_unresponsive_nodes_get_an_error_while_the_other_reports_are_returned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reports, "NODE_TIMEOUT_SECONDS", 1.0)
    nodes = [a_node("a"), a_node("b"), a_node("c", state=pb.NODE_STATE_DOWN)]
    async with leading(store := make_store(*nodes)) as dispatcher:
        collector = a_collector(store, dispatcher)
        quick = await FakeAgent(dispatcher, nodes[0].id).connect()
        silent = await FakeAgent(dispatcher, nodes[1].id).connect()
        asking = Asking(collector)
        examination = await examined(quick)
        collector.take(quick.node_id, pb.NetworkReport(examination_id=examination.id, balancer="ipvs"))
        found = await asking.done()
        await quick.close()
        await silent.close()

    assert list(examination.network_ids) == list(NETWORKS)
    assert examination.service_id == "service"
    assert found[nodes[0].id].report.balancer == "ipvs"
    assert [found[node.id].error for node in nodes] == ["", reports.NO_RESPONSE, reports.NO_SESSION]
    assert not found[nodes[1].id].HasField("report")
    assert found[nodes[0].id].asked.ToDatetime() == NOW.replace(tzinfo=None)


async def test_a_report_is_requested_again_from_a_node_that_briefly_loses_its_session() -> None:
    node = a_node("a")
    async with leading(store := make_store(node)) as dispatcher:
        collector = a_collector(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        asking = Asking(collector)
        await examined(agent)
        await agent.close()
        again = await FakeAgent(dispatcher, node.id).connect()
        collector.take(node.id, pb.NetworkReport(examination_id=(await examined(again)).id))
        found = await asking.done()
        await again.close()

    assert found[node.id].HasField("report")


async def test_a_node_that_does_not_reconnect_is_reported_as_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session_registry, "RETURN_TIMEOUT_SECONDS", 0.05)
    node = a_node("a")
    async with leading(store := make_store(node)) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        asking = Asking(a_collector(store, dispatcher))
        await examined(agent)
        await agent.close()
        found = await asking.done()

    assert found[node.id].error == reports.DISCONNECTED


async def test_unrequested_duplicate_and_oversized_reports_are_refused() -> None:
    nodes = [a_node("a"), a_node("b", state=pb.NODE_STATE_DOWN)]
    async with leading(store := make_store(*nodes)) as dispatcher:
        collector = a_collector(store, dispatcher)
        agent = await FakeAgent(dispatcher, nodes[0].id).connect()
        asking = Asking(collector)
        report = pb.NetworkReport(examination_id=(await examined(agent)).id)

        with pytest.raises(NotFound):
            collector.take(nodes[1].id, report)
        large = pb.NetworkReport(
            examination_id=report.examination_id, errors=["x" * NETWORK_REPORT_BYTES_MAX]
        )
        with pytest.raises(InvalidArgument):
            collector.take(agent.node_id, large)
        collector.take(agent.node_id, report)
        with pytest.raises(NotFound):
            collector.take(agent.node_id, report)
        await asking.done()
        with pytest.raises(NotFound):
            collector.take(agent.node_id, report)
        await agent.close()


async def test_a_report_is_refused_after_its_request_was_cancelled() -> None:
    node = a_node("a")
    async with leading(store := make_store(node)) as dispatcher:
        collector = a_collector(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        asking = Asking(collector)
        examination = await examined(agent)
        await asking.leave()

        with pytest.raises(NotFound):
            collector.take(node.id, pb.NetworkReport(examination_id=examination.id))
        await agent.close()
