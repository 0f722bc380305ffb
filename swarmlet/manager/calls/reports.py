"""Collects the agents' reports on their networks for a diagnosis.

`control` uses `network_reports` through a protocol of its own, since it may not import this package. Runs on
the leader, where the agents' sessions are; agents answer through `take`. Nothing is stored.
"""

import asyncio
import random
from collections.abc import AsyncGenerator, Callable
from datetime import datetime
from typing import Any

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import NotFound
from swarmlet.api.ids import new_id
from swarmlet.manager.dispatcher.session_registry import Sessions
from swarmlet.manager.dispatcher.validation import check_network_report
from swarmlet.store.store import Store
from swarmlet.util.task_set import cancel

NODE_TIMEOUT_SECONDS = 20.0
"""For one node's report; agents themselves give up after 15 s."""
CONCURRENT_REQUESTS_MAX = 64
NO_SESSION = "it has no session with the leader"
DISCONNECTED = "it was disconnected before it answered"
NO_RESPONSE = f"it did not answer within {NODE_TIMEOUT_SECONDS:.0f} s"

log = structlog.get_logger(__name__)


class ReportCollector:
    """Serves several diagnoses at a time, all on one event loop."""

    def __init__(
        self, store: Store, sessions: Sessions, *, now: Callable[[], datetime], rng: random.Random
    ) -> None:
        self._store = store
        self._sessions = sessions
        self._now = now
        self._rng = rng
        self._awaited: dict[str, tuple[str, asyncio.Future[pb.NetworkReport]]] = {}
        """By examination: the node that is to answer, and where its answer goes."""
        self._requesting = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    async def network_reports(
        self, network_ids: tuple[str, ...], service_id: str
    ) -> AsyncGenerator[pb.NodeNetworkReport]:
        """Yields one result per node as it arrives: its report, or the reason why there is none."""
        requested = [
            asyncio.ensure_future(self._request_with_retry(node.id, network_ids, service_id))
            for node in self._store.view.nodes
        ]
        try:
            for response in asyncio.as_completed(requested):
                yield await response
        finally:
            await cancel(*requested)

    def take(self, node_id: str, report: pb.NetworkReport) -> None:
        """Passes a node's report to its diagnosis.

        Raises InvalidArgument if the report is too large, NotFound if no diagnosis is waiting for it.
        """
        check_network_report(report)
        awaited = self._awaited.get(report.examination_id)
        if awaited is None or awaited[0] != node_id or awaited[1].done():
            raise NotFound("no diagnosis is waiting for this report")
        awaited[1].set_result(report)

    async def _request_with_retry(
        self, node_id: str, network_ids: tuple[str, ...], service_id: str
    ) -> pb.NodeNetworkReport:
        """Requests a node's network report, and retries once if the node reconnects after a lost session."""
        result = await self._send_request(node_id, network_ids, service_id)
        if result.error not in (NO_SESSION, DISCONNECTED) or not await self._sessions.returns(node_id):
            return result
        return await self._send_request(node_id, network_ids, service_id)

    async def _send_request(
        self, node_id: str, network_ids: tuple[str, ...], service_id: str
    ) -> pb.NodeNetworkReport:
        """Requests a node's network report once, and returns it or the reason why there is none."""
        async with self._requesting:
            result = pb.NodeNetworkReport(node_id=node_id)
            result.asked.FromDatetime(self._now())
            examination = pb.NetworkExamination(
                id=new_id(self._rng), network_ids=network_ids, service_id=service_id
            )
            response: asyncio.Future[pb.NetworkReport] = asyncio.get_running_loop().create_future()
            lost = asyncio.create_task(self._sessions.disconnected(node_id))
            self._awaited[examination.id] = (node_id, response)
            try:
                if self._sessions.send_request(node_id, pb.ManagerMessage(network_examination=examination)):
                    waits: list[asyncio.Future[Any]] = [response, lost]
                    await asyncio.wait(
                        waits, timeout=NODE_TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED
                    )
                    result.error = DISCONNECTED if lost.done() else NO_RESPONSE
                else:
                    result.error = NO_SESSION
            finally:
                del self._awaited[examination.id]
                lost.cancel()
            if response.done():
                result.error = ""
                result.report.CopyFrom(response.result())
            result.answered.FromDatetime(self._now())
            return result
