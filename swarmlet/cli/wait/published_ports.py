"""Waits until every node answers on the published ports of a service whose tasks run.

This is the last step of every command that waits for a service. When the leader asks them, nodes connect to
their own ports like a client. Nodes whose version cannot do that are not waited for.
"""

import threading
import time
from collections.abc import Iterable, Sequence

from swarmlet.api import pb
from swarmlet.api.taskstate import has_closed_port, is_running
from swarmlet.cli.wait.urls import expects_certificate
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.requests import hostnames
from swarmlet.rules.services.port_targets import IN_USE_ON_HOST
from swarmlet.rules.services.readiness import has_health_check, lacks_port_check
from swarmlet.rules.tasks.closed_ports import describe_abandoned, describe_unchecked
from swarmlet.rules.tasks.task_errors import format_failures, together
from swarmlet.util.backoff import Backoff

PUBLISHED_TIMEOUT_SECONDS = 15.0
"""How long a node may take until a published port reaches the tasks."""
LISTENING_TIMEOUT_SECONDS = 5.0
"""How long tasks may take to listen on the target port, once all run."""
STARTING_TIMEOUT_SECONDS = 30.0
"""The same for a new or a project's service without a health check, while it listens on none of its ports."""
ROUTER_TIMEOUT_SECONDS = 120.0
"""How long the router may take to start; nodes may have to pull its image."""
ROUTER_RETRY_SECONDS = 40.0
"""Longer than a failed router waits until it starts again: the program may have given up its port since."""
CERTIFICATE_TIMEOUT_SECONDS = 15.0
"""How long the first certificate of a name is waited for, once the routers run."""
RETRY_SECONDS, RETRY_SECONDS_MAX = 0.2, 1.6
"""The pause between requests, doubled each time."""
_NODE_FAULTS = ("unpublished-port", "no-report")
_SEE_STATUS = "The cause may be a node or a broken path between nodes: see `swarmlet status` first"
_ROUTER_REMEDY = (
    "Stop that program, or keep the router off that node: "
    "swarmlet swarm update --router-constraint-add node.hostname!=NODE"
)
_ADD_CHECK = "With a healthcheck, the command waits for a slow start, and fails if the program never works"
_UNSERVED_PORT = "unserved-port"
_WARNINGS = (_UNSERVED_PORT, "masqueraded-port")


class PortWaiter:
    """Waits, in a thread of its own, until a service's published ports and routes work on all nodes.

    `running_seconds` is how long all tasks have been running: time in which they could start to listen.
    With `awaits_start`, and in a first deployment, a program that does not listen yet gets more time.
    """

    def __init__(
        self, client: Client, service: pb.Service, running_seconds: float, *, awaits_start: bool = False
    ) -> None:
        is_first = not (service.HasField("previous_spec") or service.update_status.state)
        has_check = has_health_check(service.spec.task_template)
        self._awaits_start = (awaits_start or is_first) and not (has_check or service.spec.no_port_check)
        self.is_starting = False
        """Whether the program is waited for, since it listens on none of its ports."""
        self.missing = ""
        """What does not answer yet."""
        self.warnings: Sequence[str] = ()
        """Warnings, such as that no task listens, which is not an error."""
        self.error: CliError | None = None
        """The nodes that have not answered for PUBLISHED_TIMEOUT_SECONDS, with their reasons."""
        endpoint = service.spec.endpoint_spec
        is_stopped = service.spec.mode.HasField("replicated") and not service.spec.mode.replicated.replicas
        self.is_over = is_stopped or not (service.endpoint.ports or endpoint.ports or endpoint.routes)
        if not self.is_over:
            args = (client, service, running_seconds)
            threading.Thread(target=self._run, args=args, daemon=True).start()

    def _run(self, client: Client, service: pb.Service, running_seconds: float) -> None:
        """Waits for the published ports and then for the router, and sets `error` and `is_over`."""
        try:
            self._await_ports(client, service.id, running_seconds)
            if service.spec.endpoint_spec.routes:
                self._await_router(client, service)
        except CliError as error:
            self.error = error
        except Exception as error:
            self.error = CliError(f"cannot check the ports of service {service.spec.name}: {error!r}")
        self.is_over = True

    def _await_router(self, client: Client, service: pb.Service) -> None:
        """Waits for the router, which the first route creates.

        Its failure on some node is not the service's fault, so `show_urls` only warns of it. But where a
        program has one of its ports, the route's clients reach that program: that raises CliError.
        """
        began = time.monotonic()
        while True:
            response = client.read(client.control.ListRoutes, pb.ListRoutesRequest())
            conflicts = [text for text in response.warnings if IN_USE_ON_HOST in text]
            waited = time.monotonic() - began
            if conflicts and waited > ROUTER_RETRY_SECONDS:
                raise CliError("\n".join([*conflicts, _ROUTER_REMEDY]))
            if not conflicts and (not response.is_starting or waited > ROUTER_TIMEOUT_SECONDS):
                break
            self.missing = response.warnings[0]
            time.sleep(2 * RETRY_SECONDS)
        deadline = time.monotonic() + CERTIFICATE_TIMEOUT_SECONDS
        while time.monotonic() < deadline and (hosts := _awaited_hosts(response, service.id)):
            self.missing = f"waiting for the certificate of {hosts[0]}"
            time.sleep(2 * RETRY_SECONDS)
            response = client.read(client.control.ListRoutes, pb.ListRoutesRequest())
        # Nodes report once their routers have applied all changes so far.
        _probe_ports(client, client.get(pb.Service, service.id))

    def _await_ports(self, client: Client, service_id: str, running_seconds: float) -> None:
        """Probes the published ports until they work or time is up.

        Raises CliError for a node's fault. A port on which no task listens is only a warning.
        """
        began = time.monotonic()
        backoff = Backoff(RETRY_SECONDS, RETRY_SECONDS_MAX)
        while True:
            service = client.get(pb.Service, service_id)
            if not (service.endpoint.ports or service.spec.endpoint_spec.ports):
                return
            faults, warnings = _probe_ports(client, service)
            unserved = [text for text, finding in warnings.items() if finding.kind == _UNSERVED_PORT]
            closed_count = sum(warnings[text].port_count or 1 for text in unserved)
            waited = time.monotonic() - began
            self.is_starting = self._awaits_start and closed_count >= len(service.spec.endpoint_spec.ports)
            limit_seconds = STARTING_TIMEOUT_SECONDS if self.is_starting else LISTENING_TIMEOUT_SECONDS
            if not faults and (not unserved or running_seconds + waited >= limit_seconds):
                late = f"{limit_seconds:.0f} s after its start, " if self.is_starting else ""
                hint = f". {_ADD_CHECK}" if self.is_starting else ""
                self.warnings = [
                    f"Warning: {late}{text}{hint}" if text in unserved else f"Warning: {text}"
                    for text in warnings
                ]
                self.is_starting = False
                return
            if faults and waited >= PUBLISHED_TIMEOUT_SECONDS:
                raise CliError("\n".join([*faults, _SEE_STATUS]))
            self.missing = [*faults, *unserved][0]
            time.sleep(backoff.next_seconds())


def readiness_warnings(tasks: Iterable[tuple[str, pb.Task]]) -> list[str]:
    """Returns warnings for named tasks that are not ready, have moved to another port, or get no check."""
    reasons = []
    for name, task in tasks:
        if is_running(task) and has_closed_port(task):
            reasons.append((name, f"not ready: {task.status.not_ready.reason}"))
        elif task.status.observed_ports.abandoned:
            reasons.append((name, describe_abandoned(task.status.observed_ports)))
        elif lacks_port_check(task):
            reasons.append((name, describe_unchecked(task.status.port_check_error)))
    return [f"Warning: {line}" for line in format_failures(together(reasons)).splitlines()]


def _awaited_hosts(response: pb.ListRoutesResponse, service_id: str) -> list[str]:
    """Returns the host names of the service's routes whose first certificate is about to be issued."""
    service_routes = (status for status in response.routes if status.service_id == service_id)
    return [status.route.host for status in service_routes if expects_certificate(status)]


def _probe_ports(client: Client, service: pb.Service) -> tuple[list[str], dict[str, pb.NetworkFinding]]:
    """Has all nodes probe the service's published ports. Returns node faults, and warnings by their text."""
    if service.HasField("endpoint") and service.endpoint.spec != service.spec.endpoint_spec:
        return [f"service {service.spec.name} has not been given its published ports yet"], {}
    request = pb.DiagnoseNetworksRequest(reference=service.id, published_ports=True)
    findings: list[pb.NetworkFinding] = []
    for response in client.stream(client.control.DiagnoseNetworks, lambda: request):
        findings.extend(response.diagnosis.findings)
    faults = [finding for finding in findings if finding.kind in _NODE_FAULTS]
    names = hostnames(client) if faults else {}
    return (
        [f"{names.get(finding.node_id, finding.node_id)}: {finding.text}" for finding in faults],
        {f"{finding.text}; {finding.advice}": finding for finding in findings if finding.kind in _WARNINGS},
    )
