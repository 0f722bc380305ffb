"""Which TCP ports a task must serve to be ready, and how long it may take. Pure.

A port is expected if it is routed, or if all replicas of the last good revision listened on it and it is in
use: published, or called by a service (`rules.services.callers`). Nothing else is expected, so workers, UDP
servers, standbys and unused ports never hold a task back.
"""

from collections.abc import Sequence, Set

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.rules.routes.spec import target_ports
from swarmlet.rules.services.revision import revision_digest
from swarmlet.rules.services.updates import last_good_spec

STALL_SECONDS = 120.0
"""How long an update waits for a new task's ports before it is listed as stalled."""
TIMEOUT_SECONDS = 600.0
"""How long an update waits for a task's ports before it fails, unless the task's start period is longer."""
ELSEWHERE_SECONDS = 60.0
"""Replaces TIMEOUT_SECONDS while a port is bound to loopback only, or a called port seems to have moved."""
SLOW_SECONDS = 30.0
"""After this wait for a port, users are told how to turn the check off, and a busy task is a problem."""
ROUTE_TIMEOUT_SECONDS, ROUTE_TIMEOUT_SECONDS_MIN = 120.0, 30.0
PORTS_MAX = 64
"""How many ports of a task are observed."""
EPHEMERAL_PORT_MIN = 32768
"""Linux chooses random ports from here on."""


def routed_ports(task: pb.Task) -> set[int]:
    """Returns the task's ports that HTTP routes lead to; none for a one-off task."""
    ports = set() if task.one_off else set(target_ports(task.endpoint.spec.routes))
    return ports.difference(task.expected_ports.unrouted)


def published_ports(endpoint: pb.EndpointSpec) -> set[int]:
    """Returns the targets of the published TCP ports."""
    return {port.target_port for port in _tcp_ports(endpoint)}


def lacks_port_check(task: pb.Task) -> bool:
    """Whether the task has ports that its node cannot check, and no health check to stand in for that."""
    if not task.status.port_check_error or task.expected_ports.is_disabled or has_health_check(task.spec):
        return False
    return bool(published_ports(task.endpoint.spec) or routed_ports(task))


def has_health_check(spec: pb.TaskSpec) -> bool:
    return spec.container_spec.healthcheck.test[:1] not in ([], ["NONE"])


def start_period_seconds(task: pb.Task) -> float:
    """Returns the start period of the health check in the task's spec; 0 if it sets none."""
    return task.spec.container_spec.healthcheck.start_period_ns / 1e9


def stall_seconds(task: pb.Task) -> float:
    """Returns how long a new task may await its ports before that is listed as a problem."""
    return max(STALL_SECONDS, start_period_seconds(task))


def route_timeout_seconds(task: pb.Task) -> float:
    """Returns how long the task may take to listen on its routed ports before it is stopped."""
    start_period = start_period_seconds(task)
    return max(start_period, ROUTE_TIMEOUT_SECONDS_MIN) if start_period else ROUTE_TIMEOUT_SECONDS


def is_overdue(task: pb.Task, service: pb.Service) -> bool:
    """Whether a running task has not been ready for so long that its update fails."""
    return is_running(task) and task.status.not_ready.is_overdue and not service.spec.no_port_check


def learn_ports(
    known: pb.KnownPorts, digest: bytes, endpoint: pb.EndpointSpec, replicas: Sequence[pb.ObservedPorts]
) -> pb.KnownPorts:
    """Returns `known` updated with the ports that all replicas listen on.

    `replicas` are one or more observations of the last good revision, whose digest is `digest`. Within a
    revision no port is forgotten: a replica that closes one has a fault.
    """
    common = set.intersection(*(set(replica.listening) for replica in replicas))
    earlier = set(known.listening) if known.revision_digest == digest else set()
    if len(replicas) == 1:
        fixed = published_ports(endpoint).union(known.listening)
        common = {port for port in common if port < EPHEMERAL_PORT_MIN or port in fixed}
    listening = set(sorted(common | earlier)[:PORTS_MAX])
    if not listening:
        return pb.KnownPorts()
    called = earlier.intersection(known.called).union(*(replica.called for replica in replicas)) & listening
    published = {port.target_port: port for port in _tcp_ports(endpoint) if port.target_port in listening}
    is_confirmed = (len(replicas) > 1 and listening <= common) or (bool(earlier) and not known.is_tentative)
    other = max((set(replica.listening) - listening for replica in replicas), key=len)
    return pb.KnownPorts(
        revision_digest=digest,
        listening=sorted(listening),
        called=sorted(called),
        published=published.values(),
        other=known.other if listening == earlier and len(other) <= len(known.other) else sorted(other),
        is_tentative=not is_confirmed,
    )


def expected_ports(service: pb.Service, endpoint: pb.EndpointSpec) -> pb.ExpectedPorts:
    """Returns the ports, learned from earlier replicas, that a task with this endpoint must open to be ready.

    A called port is `required` while one of its callers stays as it is. If a release comes together with new
    revisions of all of them, the port is `movable`: the task may listen on a new one instead.
    """
    if service.spec.no_port_check:
        return pb.ExpectedPorts(is_disabled=True)
    if not (service.known_ports.listening or service.fatal_probe_digest or service.skips_probe):
        return pb.ExpectedPorts()
    known, digest = service.known_ports, revision_digest(service.spec)
    targets = published_ports(endpoint)
    earlier_targets = published_ports(last_good_spec(service).endpoint_spec)
    required = targets.intersection(known.listening)
    callable_ports = set(known.listening) - targets - set(target_ports(endpoint.routes))
    for old in (port for port in known.published if port.target_port not in targets):
        new = {port.target_port for port in _tcp_ports(endpoint) if port.published_port == old.published_port}
        # Ports whose numbers the swarm chooses all have 0 here, so only a new target can be the same port.
        is_other_port = not old.published_port and new <= earlier_targets
        if len(new) == 1 and not is_other_port:
            required |= new
            callable_ports.discard(old.target_port)
    callers = [caller for caller in _callers_of(service) if caller.port in callable_ports]
    is_release = known.revision_digest != digest
    staying = [caller for caller in callers if not (is_release and _is_changing(caller, service))]
    required.update(caller.port for caller in staying)
    movable = {caller.port for caller in callers} - required
    return pb.ExpectedPorts(
        required=sorted(required),
        movable=sorted(movable),
        unused=sorted({*known.listening, *known.other} - required - movable) if callers else (),
        callers=[pb.ServiceCaller(name=caller.name, port=caller.port) for caller in staying if caller.name],
        skips_probe=service.skips_probe or service.fatal_probe_digest == digest,
    )


def listens_elsewhere(expected: pb.ExpectedPorts, listening: Set[int]) -> bool:
    """Whether `listening` has a port that the last good revision did not have.

    Its other ports do not count because a program may open them early, as for metrics.
    """
    new = listening - {*expected.required, *expected.movable, *expected.unused}
    # Random ports differ in every task, so they can only be counted.
    random = [port for port in expected.unused if port >= EPHEMERAL_PORT_MIN and port not in listening]
    return any(port < EPHEMERAL_PORT_MIN for port in new) or len(new) > len(random)


def misses_called_ports(task: pb.Task, service: pb.Service) -> bool:
    """Whether an update moves the service's port, and the task listens on none that callers use now.

    That is true of new tasks until the callers have followed, and then of the old ones. Clients of published
    ports and routes may need every replica, so their services are exempt.
    """
    endpoint = service.spec.endpoint_spec
    is_updating = service.update_status.state in (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_ROLLBACK_STARTED)
    if not (is_updating and service.callers) or endpoint.ports or endpoint.routes:
        return False
    offered = ports_for_callers(task)
    return bool(offered) and not any(caller.port in offered for caller in service.callers)


def ports_for_callers(task: pb.Task) -> Sequence[int]:
    """Returns the ports on which the task listens; none unless it is expected to serve other services."""
    is_called = task.expected_ports.callers or task.expected_ports.movable
    return task.status.observed_ports.listening if is_called else ()


def _callers_of(service: pb.Service) -> Sequence[pb.ServiceCaller]:
    """Returns the service's callers. Nodes of 0.8 name none, so any release may move the ports they saw."""
    return service.callers or [
        pb.ServiceCaller(port=port, is_outdated=True) for port in service.known_ports.called
    ]


def _is_changing(caller: pb.ServiceCaller, called: pb.Service) -> bool:
    """Whether the caller has a new revision, or is about to get one in the called service's deployment."""
    return caller.is_outdated or caller.name in called.later_services


def _tcp_ports(endpoint: pb.EndpointSpec) -> list[pb.PortConfig]:
    return [port for port in endpoint.ports if port.protocol == pb.PORT_PROTOCOL_TCP]
