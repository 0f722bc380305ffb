"""The leader's loop: watches the problems while a URL is set, stores the news, and posts it.

News is stored before it is posted, and marked as delivered afterwards. So none is lost, and a post is only
repeated if its response, or the leader right after it, is lost.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.control.control import Control
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.monitoring.feed import Feed
from swarmlet.monitoring.notify import webhook
from swarmlet.monitoring.notify.tracker import Tracker
from swarmlet.monitoring.problems.detection import CRITICAL
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Transaction
from swarmlet.util.backoff import Backoff

POLL_SECONDS: Final = 1.0
POST_PAUSE_SECONDS: Final = 2.0
"""Between two posts: Slack takes one a second, and Discord thirty a minute."""
BACKOFF_SECONDS_FIRST: Final = 2.0
BACKOFF_SECONDS_MAX: Final = 300.0

log = structlog.get_logger(__name__)


class Outage(NamedTuple):
    """A time in which the swarm had no leader, so that nobody could post."""

    start: datetime
    end: datetime


async def run_notifier(control: Control, now: Callable[[], datetime], outages: deque[Outage]) -> None:
    """Posts changes of problems, and the `outages`, to the swarm's webhook whenever a URL is set.

    Runs while this manager leads, and removes each outage from the queue once it is stored.
    """
    store = control.store

    def present_url() -> str:
        cluster = store.view.cluster()
        return "" if cluster is None or are_paused(store.view) else cluster.notifications.url

    with store.watching(lambda change: isinstance(change.current, pb.Cluster)) as watcher:
        while True:
            url = present_url()
            async with asyncio.TaskGroup() as group:
                notifying = group.create_task(_Notifier(control, url, now, outages).run()) if url else None
                while present_url() == url:
                    await watcher.changed()
                if notifying is not None:
                    notifying.cancel()


class _Leader:
    """Adapts the leader's `Control` to the daemon interface that a `Feed` needs."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self.hostname = socket.gethostname()

    def info(self) -> pb.SwarmInfoResponse:
        raft = self._control.consensus
        return pb.SwarmInfoResponse(
            node_id=raft.node_id, leader_id=raft.node_id, raft_conditions=raft.conditions()
        )

    def control(self, options: CallOptions = CallOptions()) -> ControlInterface:
        return self._control


class _Notifier:
    """Notifies one URL. One task does everything, so nothing changes between a post and its record."""

    def __init__(
        self, control: Control, url: str, now: Callable[[], datetime], outages: deque[Outage]
    ) -> None:
        self._outages = outages
        self._control = control
        self._url = url
        self._now = now
        self._tracker = Tracker()
        self._next_post_at = 0.0
        self._backoff = Backoff(BACKOFF_SECONDS_FIRST, BACKOFF_SECONDS_MAX)

    async def run(self) -> None:
        feed = Feed(_Leader(self._control))
        try:
            with feed.wanted():
                while True:
                    await asyncio.sleep(POLL_SECONDS)
                    await self._step(feed)
        finally:
            await feed.stop()

    @property
    def _cluster(self) -> pb.Cluster:
        return self._control.store.view.cluster() or pb.Cluster()

    async def _step(self, feed: Feed) -> None:
        """Stores the changes of problems and new outages, and posts the pending ones unless backing off."""
        if feed.problems is None:
            return None
        stored = self._cluster.notifications
        entries = self._tracker.updated(stored.problems, feed.problems, self._now().timestamp())
        outages = list(self._outages)
        stored_keys = {(entry.kind, entry.id) for entry in entries}
        entries[:0] = [new for new in map(_entry_of, outages) if (new.kind, new.id) not in stored_keys]
        await self._store(entries, stored.error)
        for outage in outages:
            self._outages.remove(outage)
        news = [entry for entry in entries if entry.is_pending][: webhook.PROBLEMS_PER_POST_MAX]
        if not news or asyncio.get_running_loop().time() < self._next_post_at:
            return None
        # A leader that was replaced without noticing must not post beside the new one.
        await self._control.consensus.barrier()
        error = await self._post(news)
        while True:
            with suppress(SwarmletError):
                return await self._store(entries, error)
            await asyncio.sleep(POLL_SECONDS)

    async def _post(self, news: Sequence[pb.NotifiedProblem]) -> str:
        """Posts the entries and marks them as delivered. Returns any error text, and schedules the next
        post.
        """
        loop = asyncio.get_running_loop()
        leader = self._control.store.view.hostname(self._control.consensus.node_id)
        try:
            await webhook.post(self._url, webhook.payload(self._cluster.id, leader, news, self._url))
        except webhook.PostFailed as error:
            pause = max(self._backoff.next_seconds(), min(error.retry_after_seconds, 3600))
            self._next_post_at = loop.time() + pause
            log.warning("a notification could not be posted", reason=str(error), retry_seconds=pause)
            return str(error)
        self._next_post_at = loop.time() + POST_PAUSE_SECONDS
        self._backoff.reset()
        for entry in news:
            entry.is_pending, entry.reason = False, ""
        return ""

    async def _store(self, entries: Sequence[pb.NotifiedProblem], error: str) -> None:
        """Saves the entries and the last post's error in the cluster, unless the URL has changed."""
        desired = pb.Notifications(url=self._url, problems=entries, error=error)

        def write(transaction: Transaction) -> None:
            cluster = transaction.view.cluster()
            if cluster is not None and cluster.notifications.url == self._url:
                with transaction.edit(cluster) as changed:
                    changed.notifications.CopyFrom(desired)

        if desired != self._cluster.notifications:
            await self._control.store.update(write)


def _entry_of(outage: Outage) -> pb.NotifiedProblem:
    """Returns the notification for a leaderless period, already resolved: only a leader can report it."""
    start, end = (f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S}" for at in outage)
    return pb.NotifiedProblem(
        kind="majority",
        id=start,
        severity=CRITICAL,
        title=f"The managers had no majority from {start} to {end} UTC",
        is_resolved=True,
        is_pending=True,
        changed_at_seconds=int(outage.end.timestamp()),
    )
