"""The stream of changes that users see: first all objects, then every change, without a gap."""

from collections.abc import AsyncGenerator, Iterator
from collections.abc import Set as AbstractSet

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.control.base import ControlBase
from swarmlet.store.tables import StoredObject, Tables, kind_of
from swarmlet.store.watch import WatchOverflow

RESPONSE_BYTES_MAX = 1_000_000
"""The approximate size at which a new response begins; far below gRPC's limit for a message."""


type _Event = tuple[pb.ChangeKind.ValueType, StoredObject]


class Watches(ControlBase):
    async def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        """Yields responses in commit order, until the reader stops.

        One with `snapshot` set replaces everything received before. A large snapshot continues in the
        next responses as creations, before any later change. If a slow reader has missed changes, a new
        snapshot follows. Raises InvalidArgument for an unknown kind.
        """
        known_kinds = [table.kind for table in self.store.view.all_tables()]
        for kind in request.kinds:
            if kind not in known_kinds:
                raise InvalidArgument(f"unknown kind '{kind}' to watch: use {', '.join(known_kinds)}")
        services = frozenset([*request.service_ids, *filter(None, [request.service_id])])
        with self.store.watching(lambda change: _is_wanted(change.current, request, services)) as watcher:
            # There is no await between the subscription, or a loss of changes, and reading the objects.
            events, is_snapshot = _snapshot(self.store.view, request, services), True
            while True:
                for response in self._responses(events, is_snapshot=is_snapshot):
                    yield response
                try:
                    changes = await watcher.next()
                    events, is_snapshot = [(c.kind, c.current) for c in changes], False
                except WatchOverflow:
                    events, is_snapshot = _snapshot(self.store.view, request, services), True

    def _responses(self, events: list[_Event], *, is_snapshot: bool) -> Iterator[pb.WatchResponse]:
        """Packs the events into responses of limited size; an empty snapshot is one response too."""
        response = pb.WatchResponse(snapshot=is_snapshot)
        size_bytes = 0
        for kind, value in events:
            if size_bytes > RESPONSE_BYTES_MAX:
                response.continues = True
                yield response
                response = pb.WatchResponse()
                size_bytes = 0
            event = response.events.add(kind=kind)
            object_copy = getattr(event.object, kind_of(value))
            object_copy.CopyFrom(value)
            self._prepare(object_copy)
            size_bytes += event.ByteSize()
        if response.events or response.snapshot:
            yield response


def _is_wanted(value: StoredObject, request: pb.WatchRequest, services: AbstractSet[str]) -> bool:
    if request.kinds and kind_of(value) not in request.kinds:
        return False
    if not services:
        return True
    match value:
        case pb.Service():
            return value.id in services
        case pb.Task():
            return value.service_id in services
        case _:
            return False


def _snapshot(view: Tables, request: pb.WatchRequest, services: AbstractSet[str]) -> list[_Event]:
    """Returns a creation event for each stored object that the request selects."""
    candidates: list[StoredObject]
    if services:
        tasks = [task for service_id in services for task in view.tasks_of(service_id)]
        candidates = [*filter(None, map(view.services.get, services)), *tasks]
    else:
        candidates = view.all_objects()
    return [(pb.CHANGE_KIND_CREATE, value) for value in candidates if _is_wanted(value, request, services)]
