"""Which services call a service by its name, and at which ports. Pure.

Nodes report the calls of their tasks, and the leader stores them in the service that is called. A call
through the service address counts, and in the mode `dnsrr` one to a task. Other calls to single tasks do not
count: scrapers of metrics make them, and no user waits for their answers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.rules.services.revision import revision_digest

CALLS_MAX = 64
"""How many calls are kept of one task, and how many callers of one service. Each port counts."""


def callers_after(
    callers: Sequence[pb.ServiceCaller],
    caller_id: str,
    caller: pb.Service | None,
    calls: Iterable[pb.ServiceCall],
) -> list[pb.ServiceCaller]:
    """Returns a service's `callers`, with the entries of the service `caller_id` brought up to date.

    `caller` is that service, or None if it was removed. `calls` are those that the tasks of its present
    revision make to the called service. They replace the calls of earlier revisions, which stay until then
    and are marked as outdated. Within a revision no call is forgotten: a new task may not have made it yet.
    """
    others = [entry for entry in callers if entry.service_id != caller_id]
    earlier = [entry for entry in callers if entry.service_id == caller_id]
    own = [] if caller is None else _entries_of(caller, earlier, list(calls))
    return sorted([*others, *own], key=lambda entry: (entry.service_id, entry.port))[:CALLS_MAX]


def names_at(callers: Iterable[pb.ServiceCaller], ports: Iterable[int]) -> list[str]:
    """Returns the names of the services that call one of these ports, in order."""
    wanted = set(ports)
    return sorted({entry.name for entry in callers if entry.port in wanted})


def _entries_of(
    caller: pb.Service, earlier: Sequence[pb.ServiceCaller], calls: Sequence[pb.ServiceCall]
) -> list[pb.ServiceCaller]:
    digest = revision_digest(caller.spec)
    ports = {call.port for call in calls} | {
        entry.port for entry in earlier if entry.revision_digest == digest
    }
    if not ports:
        outdated = deepcopy(list(earlier))
        for entry in outdated:
            entry.is_outdated = True
            entry.is_refused = False
        return outdated
    refused = {call.port for call in calls if call.is_refused}
    return [
        pb.ServiceCaller(
            service_id=caller.id,
            name=caller.spec.name,
            port=port,
            revision_digest=digest,
            is_refused=port in refused,
        )
        for port in ports
    ]
