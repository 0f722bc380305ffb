"""Describes the ports at which a task accepts no connections, for agents, commands and the dashboard."""

from collections.abc import Collection, Sequence

from swarmlet.api import pb
from swarmlet.util.plurals import first_few, plural

CALLERS_SHOWN = 3


def describe_closed(closed: pb.ClosedPorts, callers: Sequence[str] = ()) -> str:
    """Returns a text like "nothing accepts connections on port 8080 (the task listens on 80)".

    `callers` are the names of the services that call these ports.
    """
    ports = named_ports(closed.ports)
    if callers:
        names = first_few(callers, CALLERS_SHOWN)
        ports += f", which {names} {'calls' if len(callers) == 1 else 'call'}"
    suffixes = tuple(f":{port}" for port in closed.ports)
    # "[::]" matters only at a closed port, where it means IPv6 alone.
    short_addresses = [
        address if address.endswith(suffixes) else address.removeprefix("[::]:")
        for address in closed.listening
    ]
    hint = (
        "; it must listen on 0.0.0.0"
        if any(address.endswith(suffixes) for address in short_addresses)
        else ""
    )
    listening = ", ".join(short_addresses) or "no port"
    return f"nothing accepts connections on {ports} (the task listens on {listening}{hint})"


def advise_no_check(service_name: str) -> str:
    """Returns the sentence that says how to stop waiting for a service's ports."""
    return f'If the port is closed on purpose, run "swarmlet service update --no-port-check {service_name}".'


def describe_fatal_probe(port: int) -> str:
    """Returns the clause for the error of a task that the probe may have ended."""
    return f"the cause may be the empty connection that the port check had just made to port {port}"


def describe_stalled(ports: Collection[int]) -> str:
    """Returns a text like "the task listens on port 80, but does not accept connections"."""
    return f"the task listens on {named_ports(ports)}, but does not accept connections"


def summarize_not_ready(status: pb.TaskStatus) -> str:
    """Returns a text for a narrow column, such as "awaits 80, has 127.0.0.1:80"."""
    closed = status.closed_ports
    if not closed.ports:
        return f"not accepting on {named_ports(status.not_ready.stalled_ports)}"
    if not closed.listening:
        return f"awaits {named_ports(closed.ports)}"
    return f"awaits {','.join(map(str, closed.ports))}, has {','.join(closed.listening)}"


def describe_abandoned(observed: pb.ObservedPorts) -> str:
    """Describes a task that counts as ready although it has not opened a port that other tasks called."""
    listening = named_ports(observed.listening) if observed.listening else "no port"
    abandoned = named_ports(observed.abandoned)
    return f"listens on {listening}, and no longer on {abandoned}, which other tasks have called"


def describe_unchecked(reason: str) -> str:
    """Describes a task whose node cannot observe its sockets."""
    return (
        f"no port check ({reason}), so updates do not wait until it listens. "
        "A health check makes them wait, and --no-port-check ends this warning"
    )


def named_ports(ports: Collection[int]) -> str:
    """Returns a text like "ports 80, 443"."""
    return f"{plural(len(ports), 'port')} {', '.join(map(str, sorted(ports)))}"
