"""The problem of a published port that another service has. Earlier releases could accept both. Pure."""

from collections.abc import Iterable

from swarmlet.monitoring.health import Health
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.monitoring.rows import Row


def with_taken_port(
    problem: Problem | None, service: Row, health: Health, services: Iterable[Row]
) -> Problem | None:
    """Returns the problem of a port that the service cannot get, unless `problem` is another, worse one."""
    is_critical = problem is not None and problem.severity == CRITICAL
    if not service["awaitedPorts"] or (is_critical and not health.unplaced):
        return problem
    awaited, name = set(service["awaitedPorts"]), service["name"]
    for holder in services:
        ports = {f"{port['published']}/{port['protocol']}" for port in holder["ports"] if not port["host"]}
        for port in sorted((ports & awaited).difference(holder["awaitedPorts"])):
            return Problem(
                CRITICAL if is_critical else WARNING,
                "service",
                service["id"],
                f"{name} cannot publish port {port}",
                f"The port is already in use by service {holder['name']}.",
                service["updated"],
                f"Publish another port, or remove {name} or {holder['name']}.",
                cause_id="taken port",
            )
    return problem
