"""`/events`: the swarm's events in Docker's form, and the engine's, in one stream."""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any, Final
from urllib.parse import urlencode

import aiohttp
from aiohttp import web

from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, SwarmletError, Unavailable
from swarmlet.control.interface import CallOptions
from swarmlet.control.streams.event_mapping import AUTHOR, FILTERS
from swarmlet.engineapi.daemon_interface import control_of, node_of
from swarmlet.engineapi.engine import Engine, engine_or_none
from swarmlet.engineapi.local_networks import local_network_ids, to_engine_filters
from swarmlet.engineapi.params import filters_of, moment_ns
from swarmlet.engineapi.versions import version_of
from swarmlet.runtime.docker.api.connection import documents
from swarmlet.util.task_set import cancel

SETTLED_NS: Final = 1_000_000_000
"""Events older than this have arrived from the engine and from the swarm, and can be sorted by time."""
RETRY_SECONDS: Final = 1.0
_CONTAINER_TYPE: Final = "container"
_WAITING_MAX: Final = 1_000

type Event = dict[str, Any]


async def stream(request: web.Request) -> web.StreamResponse:
    """Streams the swarm's and the engine's events: past ones sorted by time, then new ones as they arrive."""
    filters = filters_of(request)
    for filter_ in filters:
        if filter_.key not in FILTERS:
            raise InvalidArgument(f"invalid filter '{filter_.key}'")
    since, until = moment_ns(request, "since"), moment_ns(request, "until") or None
    has_swarm = node_of(request).info().control_available
    if not has_swarm and engine_or_none(request) is None:
        # Raises the error that says why there are no events.
        await control_of(request).get_cluster(pb.GetClusterRequest())
    response = web.StreamResponse(headers={"Content-Type": "application/json"})
    await response.prepare(request)
    if since is not None:
        now = time.time_ns() - SETTLED_NS
        settled = now if until is None else min(now, until)
        if since <= settled:
            past = [event async for event in _merged_events(request, filters, since, settled)]
            for event in sorted(past, key=lambda event: int(event.get("timeNano", 0))):
                await _write_json_line(response, event)
            since = settled + 1
    if until is None or since is None or since <= until:
        async with aclosing(_merged_events(request, filters, since, until)) as events:
            async for event in events:
                await _write_json_line(response, event)
    await response.write_eof()
    return response


async def _write_json_line(response: web.StreamResponse, event: Event) -> None:
    await response.write(json.dumps(event, separators=(",", ":")).encode() + b"\n")


async def _merged_events(
    request: web.Request, filters: list[pb.Filter], since: int | None, until: int | None
) -> AsyncGenerator[Event]:
    """The events of the engine and of the swarm as they arrive, until both streams have ended."""
    waiting: asyncio.Queue[Event | None] = asyncio.Queue(_WAITING_MAX)

    sources = []
    engine = engine_or_none(request)
    # The engine's events have no author.
    if engine is not None and all(filter_.key != AUTHOR for filter_ in filters):
        sources.append(_engine_events(request, engine, filters, since, until))
    if node_of(request).info().control_available:
        sources.append(_swarm_events(request, filters, since, until))

    async def forward(events: AsyncIterator[Event]) -> None:
        async for event in events:
            await waiting.put(event)

    async def forward_all() -> None:
        await asyncio.gather(*map(forward, sources), return_exceptions=True)
        await waiting.put(None)

    forwarding = asyncio.create_task(forward_all())
    try:
        while (event := await waiting.get()) is not None:
            yield event
    finally:
        await cancel(forwarding)


async def _swarm_events(
    request: web.Request, filters: list[pb.Filter], since: int | None, until: int | None
) -> AsyncIterator[Event]:
    """Yields the swarm's events, except those of containers, once each, also across the loss of a leader."""
    query = pb.EventsRequest(filters=filters)
    if since is not None:
        query.since.FromNanoseconds(since)
    if until is not None:
        query.until.FromNanoseconds(until)
    # Every manager has the events itself, and the engine's must not wait for a leader.
    options = CallOptions(may_be_stale=True)
    while True:
        try:
            async with aclosing(node_of(request).control(options).events(query)) as responses:
                async for response in responses:
                    for event in response.events:
                        query.after_index = event.index
                        # The engine reports containers itself, and more of what happens to them.
                        if event.type != _CONTAINER_TYPE:
                            yield _to_docker_event(event)
            return
        except Unavailable:
            await asyncio.sleep(RETRY_SECONDS)
        except FailedPrecondition:
            # It is no manager any more.
            return


def _to_docker_event(event: pb.Event) -> Event:
    time_ns = event.time.ToNanoseconds()
    return {
        "Type": event.type,
        "Action": event.action,
        "Actor": {"ID": event.actor_id, "Attributes": dict(event.attributes)},
        "scope": networks.SCOPE_SWARM,
        "time": time_ns // 10**9,
        "timeNano": time_ns,
    }


async def _engine_events(
    request: web.Request, engine: Engine, filters: list[pb.Filter], since: int | None, until: int | None
) -> AsyncIterator[Event]:
    """Yields the engine's events. Reconnects after a failure, and continues after the last event."""
    query = {
        name: _to_decimal_seconds(at) for name, at in (("since", since), ("until", until)) if at is not None
    }
    filter_values = {filter_.key: list(filter_.values) for filter_ in filters}
    last_time_ns = time.time_ns() if since is None else since - 1
    while True:
        try:
            local_networks = await local_network_ids(engine)
            query["filters"] = json.dumps(await to_engine_filters(engine, filter_values))
            target = await engine.target(f"/events?{urlencode(query)}", version_of(request))
            async with engine.request("GET", target) as events:
                if events.status >= 400:
                    return
                async for event in documents(events):
                    last_time_ns = int(event.get("timeNano", last_time_ns))
                    client_event = (
                        await _to_swarm_event(event, engine, local_networks)
                        if _is_of_local_network(event)
                        else event
                    )
                    if client_event is not None:
                        yield client_event
        except SwarmletError, aiohttp.ClientError, ValueError:
            pass
        if until is not None and time.time_ns() >= until:
            return
        query["since"] = _to_decimal_seconds(last_time_ns + 1)
        await asyncio.sleep(RETRY_SECONDS)


def _is_of_local_network(event: Event) -> bool:
    attributes = (event.get("Actor") or {}).get("Attributes") or {}
    return event.get("Type") == "network" and attributes.get("type") == networks.ENGINE_DRIVER


async def _to_swarm_event(event: Event, engine: Engine, local_networks: dict[str, str]) -> Event | None:
    """Rewrites a local network's event as one of the swarm's network.

    None for the creation and removal of the network, which the swarm's own events report.
    """
    if event.get("Action") not in ("connect", "disconnect"):
        return None
    local_network_id, attributes = event["Actor"].get("ID", ""), event["Actor"]["Attributes"]
    if local_network_id not in local_networks:
        local_networks.update(await local_network_ids(engine))
    actor = {
        "ID": local_networks.get(local_network_id, local_network_id),
        "Attributes": attributes | {"type": networks.OVERLAY},
    }
    return event | {"Actor": actor}


def _to_decimal_seconds(time_ns: int) -> str:
    return f"{time_ns // 10**9}.{time_ns % 10**9:09d}"


ROUTES = (("GET", "/events", stream),)
