"""Diagnoses this node's networks when a manager requests a report. The agent makes one per session."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime

import structlog

from swarmlet.agent.link import ManagerLink
from swarmlet.agent.ports.sockets import open_sockets
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.network.proxy.port_probes import probe_host_ports
from swarmlet.network.table import ServiceProxy
from swarmlet.runtime.base import TaskController
from swarmlet.util.task_set import TaskSet, cancel

AT_ONCE_MAX = 4
OF_PORTS_AT_ONCE_MAX = 200
"""The limit on concurrent diagnoses of published ports. Each command that awaits a service requests one."""
TIMEOUT_SECONDS = 15.0
"""How long one diagnosis may take. A timeout becomes an error in the report."""
ROUTER_SECONDS = 4.0
"""How long to wait for the router to apply its routes before a diagnosis begins."""

log = structlog.get_logger(__name__)


class NetworkDiagnostics:
    def __init__(
        self,
        link: ManagerLink,
        network: ServiceProxy,
        worker: Worker,
        *,
        now: Callable[[], datetime],
        address: str,
    ) -> None:
        """Prepares one session's diagnoses. `address` is this node's own address."""
        self._link = link
        self._network = network
        self._now = now
        self._worker = worker
        self._address = address
        self._of_networks, self._of_ports = TaskSet(), TaskSet()

    def begin(self, examination: pb.NetworkExamination) -> None:
        """Starts a network diagnosis in the background, which reports to the manager.

        If too many are running, logs a warning and does nothing.
        """
        running, limit = self._of_networks, AT_ONCE_MAX
        if examination.service_id and not examination.network_ids:
            running, limit = self._of_ports, OF_PORTS_AT_ONCE_MAX
        if len(running.tasks) >= limit:
            log.warning("refused to examine the networks: too many examinations at once")
            return
        running.spawn(self._diagnose(examination))

    async def close(self) -> None:
        """Cancels all network and port diagnoses in progress."""
        await cancel(*self._of_networks.tasks, *self._of_ports.tasks)

    async def _diagnose(self, examination: pb.NetworkExamination) -> None:
        """Runs the diagnosis, and sends its report to the manager."""
        began = self._now()
        if examination.service_id:
            # Commands that wait for a service take the report to mean that its routes work here.
            with suppress(TimeoutError):
                async with asyncio.timeout(ROUTER_SECONDS):
                    await self._worker.hooks.applied()
        report = await self._examine_node(examination)
        report.examination_id = examination.id
        report.began.FromDatetime(began)
        report.ended.FromDatetime(self._now())
        try:
            await self._link.report_networks(report)
        except SwarmletError as error:
            # The caller has gone, or the session has ended.
            log.debug("report of the networks not delivered", error=str(error))

    async def _examine_node(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        """Probes the node's networks and ports. Failures become errors in the returned report."""
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                report = await self._network.diagnose(examination)
                if report.asked_ports:
                    ports = self._worker.host_ports()
                    report.ports.extend(await probe_host_ports(ports, examination.service_id, self._address))
                    for machine in list(self._worker.machines()):
                        if machine.status.state == machine.desired == pb.TASK_STATE_RUNNING:
                            await _mark_closed_udp_ports(machine.task, machine.controller, report.ports)
                return report
        except TimeoutError:
            return pb.NetworkReport(
                errors=[f"examining the networks took longer than {TIMEOUT_SECONDS:.0f} s"]
            )
        except Exception as error:
            log.exception("cannot examine the networks")
            return pb.NetworkReport(errors=[f"cannot examine the networks: {error}"])


async def _mark_closed_udp_ports(
    task: pb.Task, controller: TaskController, probes: Iterable[pb.PortProbe]
) -> None:
    """Marks the probes of the running task's UDP ports as refused where it has no socket."""
    targets = {port.target_port for port in task.endpoint.spec.ports if port.protocol == pb.PORT_PROTOCOL_UDP}
    if not targets:
        return
    task_probes = [
        probe
        for probe in probes
        if probe.service_id == task.service_id
        and probe.port.protocol == pb.PORT_PROTOCOL_UDP
        and (probe.answered or probe.is_elsewhere)
    ]
    if not task_probes:
        return
    # The task may end meanwhile, or be out of sight.
    with suppress(NotFound, FailedPrecondition, OSError):
        async with open_sockets(task, controller) as sockets:
            closed = set() if sockets is None else targets - await sockets.udp_listeners(targets)
        for probe in task_probes:
            if probe.port.target_port in closed:
                probe.answered, probe.refused_by_tasks, probe.error = False, True, "nothing listens"
