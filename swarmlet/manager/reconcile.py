"""The one loop that runs every controller.

A controller is a pure planner: state and a key in, changes out. The loop knows which
keys a change may affect, plans them, commits, and looks again when the planner asked for
it. A single change is planned at once, most of a burst together. On leadership it plans
every key once. After a conflict, a plan is made again from newer state. Controllers plan
a little at a time: heartbeats and elections run on the same event loop.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from itertools import chain, islice
from typing import Any, Concatenate, Protocol

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Conflict, NotFound, SwarmletError
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange
from swarmlet.util.histogram import Histogram

PAUSE_SECONDS = 0.005
"""The shortest time between the starts of two planning rounds."""
SUSTAINED_PAUSE_SECONDS = 0.05
BURST_ROUNDS = 20
"""A token bucket for rounds that are not full. Each costs a sync, so a long series of changes is batched."""
BUSY_SHARE_MAX = 0.5
"""The share of its time that a controller may spend planning. Under load, its rounds get larger."""
RETRY_SECONDS = 0.5
WAIT_SECONDS_MAX = 60.0
"""Until a key is looked at again: its time may come earlier, if the clock is set or the machine sleeps."""
KEYS_PER_ROUND_MAX = 200
PLANNING_SECONDS_MAX = 0.002
"""How long a controller plans before others get their turn."""

type Key = Hashable
type Edit = Callable[[Transaction], None]
"""One unit of change: checks again what it relies on and is never split."""

log = structlog.get_logger(__name__)


def edit[**P](change: Callable[Concatenate[Transaction, P], None]) -> Callable[P, Edit]:
    """Decorates a function so that a call without its transaction returns an `Edit` for a plan."""

    def planned(*args: P.args, **kwargs: P.kwargs) -> Edit:
        return lambda tx: change(tx, *args, **kwargs)

    return planned


def patch[Stored: (pb.Task, pb.Service)](
    planned: Stored, only_if: Callable[[Stored], bool] = lambda _: True, **fields: Any
) -> Edit:
    """Returns an edit that replaces these fields of an object, and keeps its others as they are by then.

    None clears a field. The edit does nothing if the object is gone, or if `only_if` rejects it.
    """
    new_values = type(planned)(**fields)

    def apply(tx: Transaction) -> None:
        current = tx.get(type(planned), planned.id)
        if current is not None and only_if(current):
            with tx.edit(current) as changed:
                for name in fields:
                    changed.ClearField(name)  # type: ignore[arg-type]
                changed.MergeFrom(new_values)

    return apply


@dataclass
class ReconcilePlan:
    edits: list[Edit] = field(default_factory=list)
    gradual: Iterable[Edit | None] = ()
    """Edits that take long to find, one after the other; None: a step that found none.

    The state moves on between two steps, and edits check what they rely on, as always. The other fields may
    be filled on the way: they are read afterwards.
    """
    requeue: datetime | None = None
    """When time alone will change the plan (a delay that ends)."""
    others: list[Key] = field(default_factory=list)
    """Keys that have to be planned now too, each once, however many plans name them."""

    def requeue_at(self, at: datetime) -> None:
        """Requests that the key be planned again at `at`. Of several times, the earliest counts."""
        self.requeue = at if self.requeue is None else min(self.requeue, at)


class Controller(Protocol):
    name: str

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """The keys whose plan this change may affect. Cost must follow the change, not the cluster."""

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Every key there is; planned once when this manager begins to lead.

        In large clusters the state may move on between two keys.
        """

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Returns what to change for `key`. No I/O, no clock, no randomness."""


type Step = Callable[[pb.Cluster], None]
"""Changes the cluster object."""


@dataclass
class ClusterController:
    """A controller that changes only the cluster object, in steps. Its one key is "cluster"."""

    name: str
    concerns: Callable[[ObjectChange], bool]
    """Whether a change may affect what is due."""
    due: Callable[[pb.Cluster, Tables, datetime], Step | datetime | None]
    """The step that is due, or the time when one will be."""

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        return ["cluster"] if self.concerns(change) else []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return ["cluster"]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        cluster = view.cluster()
        due = self.due(cluster, view, now) if cluster is not None else None
        if isinstance(due, datetime):
            return ReconcilePlan(requeue=due)
        return ReconcilePlan([partial(self._take, now)] if due is not None else [])

    def _take(self, now: datetime, tx: Transaction) -> None:
        """Applies the due step to the cluster, computed anew: a node may have joined since the plan."""
        cluster = tx.view.cluster()
        step = self.due(cluster, tx.view, now) if cluster is not None else None
        if cluster is not None and step is not None and not isinstance(step, datetime):
            with tx.edit(cluster) as changed:
                step(changed)


class ReconcileLoop:
    """Runs one controller while this manager leads."""

    def __init__(self, store: Store, controller: Controller, *, now: Callable[[], datetime]) -> None:
        self.plan_seconds = Histogram()
        self.requeues = 0
        """Keys that had to be planned again as their plan failed or was not committed."""
        self._store = store
        self._controller = controller
        self._now = now
        self._queue: dict[Key, None] = {}
        self._is_all_due = True
        # On the loop's clock: the wall clock may be set while a key waits.
        self._timers: dict[Key, float] = {}
        self._next_plan_at = 0.0
        self._bucket_full_at = 0.0
        self._spent_seconds = 0.0
        self._wake = asyncio.Event()

    @property
    def name(self) -> str:
        return self._controller.name

    @property
    def waiting(self) -> int:
        """The number of queued keys."""
        return len(self._queue)

    async def run(self) -> None:
        """Plans the controller's keys and commits their edits, until cancelled. Logs and retries failures."""
        self._is_all_due = True
        with self._store.listening(self), acting_as(controller(self.name)):
            await self._plan_forever()

    def offer(self, changes: Iterable[ObjectChange]) -> None:
        """Queues the keys that the changes affect, and wakes the loop if there are any."""
        self._enqueue(chain.from_iterable(map(self._controller.keys, changes)))

    def overflow(self) -> None:
        """Schedules planning all keys again."""
        self._is_all_due = True
        self._wake.set()

    def _enqueue(self, keys: Iterable[Key]) -> None:
        self._queue.update(dict.fromkeys(keys))
        if self._queue:
            self._wake.set()

    async def _plan_forever(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._wait_for_work()
            keys = list(islice(self._queue, KEYS_PER_ROUND_MAX))
            for key in keys:
                del self._queue[key]
            began_at, self._spent_seconds = loop.time(), 0.0
            try:
                await self._plan_round(keys)
            except SwarmletError as error:
                log.warning("plan not committed", controller=self._controller.name, error=str(error))
                self._retry_later(keys)
            except Exception:
                log.exception("plan not committed", controller=self._controller.name)
                self._retry_later(keys)
            if len(keys) < KEYS_PER_ROUND_MAX:
                self._bucket_full_at = max(self._bucket_full_at, began_at) + SUSTAINED_PAUSE_SECONDS
            self._next_plan_at = max(
                began_at + max(PAUSE_SECONDS, self._spent_seconds / BUSY_SHARE_MAX),
                self._bucket_full_at - BURST_ROUNDS * SUSTAINED_PAUSE_SECONDS,
            )

    async def _plan_round(self, keys: list[Key]) -> None:
        """Plans the keys, and commits their edits in one batch."""
        edits = await self._gather(
            partial(self._edit, key, step) if step is not None else None
            for key in keys
            for step in self._timed(self._plan_key(key))
        )
        if edits and await self._store.batch(edits) == 0:
            # All edits were out of date: other changes were committed first.
            self._retry_later(keys)

    def _edit(self, key: Key, edit: Edit, transaction: Transaction) -> None:
        """Applies one edit to the transaction. An exception in it does not block the other edits."""
        try:
            edit(transaction)
        except AlreadyExists, Conflict, NotFound:
            raise
        except Exception as error:
            log.exception("plan not committed", controller=self._controller.name, key=str(key))
            self._retry_later([key])
            # On a Conflict, the store leaves out only this edit.
            raise Conflict(str(error)) from error

    async def _gather[T](self, steps: Iterator[T | None]) -> list[T]:
        """Runs the steps, a few in each turn of the event loop, and returns what they yield."""
        results: list[T] = []
        while await self._store.time_slicer.run(partial(_take_some, steps, results)):
            pass
        return results

    def _timed(self, steps: Iterator[Edit | None]) -> Iterator[Edit | None]:
        """Yields the steps, and records their duration without the pauses in between."""
        clock = asyncio.get_running_loop().time
        spent_seconds, began = 0.0, clock()
        for step in steps:
            spent_seconds += clock() - began
            yield step
            began = clock()
        spent_seconds += clock() - began
        self.plan_seconds.observe(spent_seconds)
        self._spent_seconds += spent_seconds

    def _plan_key(self, key: Key) -> Iterator[Edit | None]:
        """Plans the edits for one key. An exception in its plan does not block the other keys."""
        try:
            self._timers.pop(key, None)
            plan = self._controller.plan(self._store.view, key, self._now())
            yield from plan.gradual
            yield from plan.edits
            yield None
            if plan.requeue is not None:
                wait_seconds = min((plan.requeue - self._now()).total_seconds(), WAIT_SECONDS_MAX)
                self._timers[key] = asyncio.get_running_loop().time() + wait_seconds
            self._enqueue(plan.others)
        except Exception:
            log.exception("planner failed", controller=self._controller.name, key=str(key))
            self._retry_later([key])

    def _retry_later(self, keys: list[Key]) -> None:
        self.requeues += len(keys)
        asyncio.get_running_loop().call_later(RETRY_SECONDS, self._enqueue, keys)

    async def _wait_for_work(self) -> None:
        self._enqueue_due()
        while not self._queue and not self._is_all_due:
            self._wake.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(self._timers.values(), default=None)):
                    await self._wake.wait()
            self._enqueue_due()
        await asyncio.sleep(max(0.0, self._next_plan_at - asyncio.get_running_loop().time()))
        self._enqueue_due()
        self._wake.clear()
        if self._is_all_due:
            self._is_all_due = False
            # When a manager begins to lead, all controllers look at everything.
            self._enqueue(await self._gather(iter(self._controller.all_keys(self._store.view))))

    def _enqueue_due(self) -> None:
        """Queues the keys whose time has come, even while there is other work."""
        now = asyncio.get_running_loop().time()
        due = [key for key, at in self._timers.items() if at <= now]
        for key in due:
            del self._timers[key]
        self._enqueue(due)


def _take_some[T](steps: Iterator[T | None], results: list[T]) -> bool:
    """Runs steps for a few milliseconds, and appends to `results`. Returns whether any remain."""
    loop = asyncio.get_running_loop()
    pause_at = loop.time() + PLANNING_SECONDS_MAX
    for step in steps:
        if step is not None:
            results.append(step)
        if loop.time() > pause_at:
            return True
    return False
