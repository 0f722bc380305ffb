"""Which services call a service by its name, and at which ports. Pure.

Nodes report the calls of their tasks, and the leader stores them in the service that is called. A call
through the service address counts, and in the mode `dnsrr` one to a task. Other calls to single tasks do not
count: scrapers of metrics make them, and no user waits for their answers.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.rules.services.revision import revision_digest

CALLS_MAX = 64
"""How many calls are kept of one task, and how many callers of one service. Each port counts."""
IDLE_SECONDS = 3600.0
"""How long a call counts after its last report, if nothing says that the caller has changed."""
OUTDATED_IDLE_SECONDS = 120.0
"""Replaces IDLE_SECONDS once the caller has another revision."""
REPORT_LAG_SECONDS = 300.0
"""How long an agent may still report a call after its last connection."""


class Calls(NamedTuple):
    """The calls that the running tasks of one service report to another."""

    current: list[pb.ServiceCall]
    outdated: list[pb.ServiceCall]
    """Those of tasks with an earlier revision."""


def callers_after(
    callers: Sequence[pb.ServiceCaller],
    caller_id: str,
    caller: pb.Service | None,
    calls: Calls,
    now: datetime,
) -> list[pb.ServiceCaller]:
    """Returns a service's `callers`, with the entries of the service `caller_id` brought up to date.

    `caller` is that service, or None if it was removed. The calls of its present revision replace those of
    earlier revisions. Other calls stay until they expire: a new task may not have called yet, or a site may
    be quiet.
    """
    others = [entry for entry in callers if entry.service_id != caller_id]
    earlier = [entry for entry in callers if entry.service_id == caller_id]
    caller_entries = [] if caller is None else _entries_of(caller, earlier, calls, now)
    entries = sorted([*others, *caller_entries], key=lambda entry: (entry.service_id, entry.port))
    while len(entries) > CALLS_MAX:
        # The port with the most callers loses one, because a port without any counts as unused.
        counts = Counter(entry.port for entry in entries)
        entries.remove(max(reversed(entries), key=lambda entry: counts[entry.port]))
    return entries


def expires_at(entry: pb.ServiceCaller) -> datetime | None:
    """Returns when the call is forgotten; None while a task reports it."""
    if not entry.HasField("idle_since"):
        return None
    seconds = OUTDATED_IDLE_SECONDS if entry.is_outdated else IDLE_SECONDS
    return entry.idle_since.ToDatetime(UTC) + timedelta(seconds=seconds)


def names_at(callers: Iterable[pb.ServiceCaller], ports: Iterable[int]) -> list[str]:
    """Returns the names of the services that call one of these ports, in order."""
    port_set = set(ports)
    return sorted({entry.name for entry in callers if entry.port in port_set})


def _entries_of(
    caller: pb.Service, earlier: Sequence[pb.ServiceCaller], calls: Calls, now: datetime
) -> list[pb.ServiceCaller]:
    digest = revision_digest(caller.spec)
    ports = {call.port for call in calls.current}
    if ports:
        earlier = [entry for entry in earlier if entry.revision_digest == digest]
    refused = {call.port for call in calls.current if call.is_refused}
    stamp = Timestamp()
    stamp.FromDatetime(now)
    first_seen_by_port = {entry.port: entry.first_seen_at for entry in earlier}
    current = [
        pb.ServiceCaller(
            service_id=caller.id,
            name=caller.spec.name,
            port=port,
            revision_digest=digest,
            is_refused=port in refused,
            first_seen_at=first_seen_by_port.get(port, stamp),
        )
        for port in ports
    ]
    reported = {call.port for call in calls.outdated}
    idle = (_carried_over(entry, digest, reported, now) for entry in earlier if entry.port not in ports)
    recent_entries = (entry for entry in idle if (expiry := expires_at(entry)) is None or now < expiry)
    return [
        *current,
        *(entry for entry in recent_entries if not any(_replaces(new, entry) for new in current)),
    ]


def _replaces(new: pb.ServiceCaller, idle: pb.ServiceCaller) -> bool:
    """Whether the caller has switched ports: its first call to `new` coincided with its last to `idle`."""
    is_newer = new.first_seen_at.ToNanoseconds() > idle.first_seen_at.ToNanoseconds()
    return is_newer and abs(new.first_seen_at.seconds - idle.idle_since.seconds) <= REPORT_LAG_SECONDS


def _carried_over(
    earlier: pb.ServiceCaller, digest: bytes, reported_ports: Collection[int], now: datetime
) -> pb.ServiceCaller:
    """Returns the entry of a call that the caller's present revision, which has `digest`, does not make."""
    entry = deepcopy(earlier)
    entry.is_outdated = entry.revision_digest != digest
    entry.is_refused = False
    if entry.port in reported_ports:
        entry.ClearField("idle_since")
    elif not entry.HasField("idle_since") or entry.is_outdated != earlier.is_outdated:
        entry.idle_since.FromDatetime(now)
    return entry
