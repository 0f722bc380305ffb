"""Follows the tags of services' images on the leader: asks the registries, and rolls new digests out.

A new digest is an ordinary update through `control`, so the service's own update, canary and rollback
settings apply. What was found, calls of webhooks and backoffs are in the store, for the next leader.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import (
    Conflict,
    NotFound,
    NotLeader,
    SwarmletError,
    Unavailable,
    UnknownOutcome,
)
from swarmlet.control.interface import ControlInterface
from swarmlet.control.resources.webhooks import editing_tag
from swarmlet.registry.reference import ImageReference, followed_tag
from swarmlet.registry.tags import TagCheck
from swarmlet.store.authors import acting_as
from swarmlet.store.following import (
    FOLLOWER,
    digest_of,
    interval_of,
    is_busy,
    next_check,
    next_turn,
    renew_login,
    wants,
)
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Store, Transaction
from swarmlet.store.watch import ObjectChange
from swarmlet.util.task_set import TaskSet

type CheckTag = Callable[[str, Sequence[bytes], str], Awaitable[TagCheck]]
"""As `registry.tags.check_tag`."""

FIRST_CHECK_WITHIN: Final = timedelta(seconds=30)
CHECK_GAP_MIN: Final = timedelta(seconds=1)
"""Between two checks of a tag that webhooks ask for."""
BACKOFF_MIN: Final = timedelta(seconds=10)
BACKOFF_MAX: Final = timedelta(hours=6)
CHECKS_MAX: Final = 16
CHECKS_PER_REGISTRY_MAX: Final = 4
"""So that a registry that does not respond holds up no other."""
_PLAN_GAP_SECONDS: Final = 0.1

log = structlog.get_logger(__name__)


class ImageFollower:
    def __init__(
        self, store: Store, control: ControlInterface, check: CheckTag, now: Callable[[], datetime]
    ) -> None:
        self._store = store
        self._control = control
        self._check_tag = check
        self._now = now
        self._seen_at: dict[str, datetime] = {}
        self._running: set[str] = set()
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Checks each followed tag when it is due, and rolls new digests out, until cancelled."""
        tasks = TaskSet()
        tasks.spawn(self._watch())
        try:
            while True:
                self._wake.clear()
                await self._delete_unused_tags()
                due_at = self._begin_checks(tasks)
                seconds = None if due_at is None else (due_at - self._now()).total_seconds()
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await self._wake.wait()
                # Planning looks at every tag: once is enough for a burst of changes.
                await asyncio.sleep(_PLAN_GAP_SECONDS)
        finally:
            await tasks.cancel()

    async def _watch(self) -> None:
        """Wakes the main loop at each relevant change of the store."""
        with self._store.watching(_is_relevant) as watcher:
            while True:
                self._wake.set()
                await watcher.changed()

    async def _delete_unused_tags(self) -> None:
        view = self._store.view

        def remove(name: str) -> Callable[[Transaction], None]:
            def unit(transaction: Transaction) -> None:
                tag = transaction.view.followed_tags.by_name(name)
                if tag is not None and not transaction.view.services.count("followed_tag", name):
                    transaction.delete(pb.FollowedTag, tag.id)

            return unit

        unused = [
            tag.spec.name
            for tag in view.followed_tags
            if not view.services.count("followed_tag", tag.spec.name)
        ]
        if unused:
            with suppress(SwarmletError):
                await self._store.batch(map(remove, unused))

    def _begin_checks(self, tasks: TaskSet) -> datetime | None:
        """Starts the tag checks that are due, within the concurrency limits. Returns when the next is due."""
        view, now = self._store.view, self._now()
        if are_paused(view):
            return None
        names: list[str] = view.services.index_keys("followed_tag")
        self._seen_at = {name: self._seen_at.get(name, now) for name in names}
        backoffs = {
            _registry_of(tag.spec.name): until
            for tag in sorted(view.followed_tags, key=lambda tag: tag.backoff_until.seconds)
            if (until := tag.backoff_until.ToDatetime(UTC)) > now
        }
        running = Counter(map(_registry_of, self._running))
        for due_at, name in sorted((self._due_at(name), name) for name in names if name not in self._running):
            if due_at > now:
                return min([due_at, *backoffs.values()])
            registry = _registry_of(name)
            has_room = running[registry] < CHECKS_PER_REGISTRY_MAX and running.total() < CHECKS_MAX
            if has_room and registry not in backoffs:
                running[registry] += 1
                self._running.add(name)
                tasks.spawn(self._follow(name))
        return min(backoffs.values(), default=None)

    def _due_at(self, name: str) -> datetime:
        """Returns when the tag is to be checked next."""
        services = self._store.view.services.find("followed_tag", name)
        interval = interval_of(services)
        tag = self._store.view.followed_tags.by_name(name)
        if tag is None:
            return next_turn(name, min(interval, FIRST_CHECK_WITHIN), self._seen_at[name])
        checked_at = tag.checked_at.ToDatetime(UTC)
        if checked_at > self._now() + CHECK_GAP_MIN:
            # By the clock of another leader.
            return self._now()
        deferred = set(tag.deferred_service_ids)
        if tag.pending_calls or any(s.id in deferred and not is_busy(s) for s in services):
            return checked_at + CHECK_GAP_MIN
        return next_check(tag, interval)

    async def _follow(self, name: str) -> None:
        """Checks one tag. After a failure, pauses before the tag may be checked again."""
        try:
            await self._check(name)
        except Exception as error:
            if not isinstance(error, (NotLeader, Unavailable, UnknownOutcome)):
                log.exception("following an image failed", image=name)
            await asyncio.sleep(BACKOFF_MIN.total_seconds())
        finally:
            self._running.discard(name)
            self._wake.set()

    async def _check(self, name: str) -> None:
        """Queries the registry for the tag's digest, updates the tag's services, and stores the result."""
        view = self._store.view
        services = view.services.find("followed_tag", name)
        if not services:
            return
        before = view.followed_tags.by_name(name) or pb.FollowedTag()
        began = self._now()
        # A digest that a service is waiting for needs its platforms, so the manifest is read.
        is_wanted = any(wants(service, before.digest) and not is_busy(service) for service in services)
        known_digest = before.digest if before.digest and not is_wanted else ""
        if not before.digest and len(digests := {digest_of(service.spec) for service in services}) == 1:
            known_digest = digests.pop()
        logins = [service.spec.task_template.container_spec.pull_auth for service in services]
        tag_check = await self._check_tag(name, logins, known_digest)
        if not tag_check.error:
            with acting_as(FOLLOWER):
                await self._store.batch(
                    partial(_note_check, service, tag_check)
                    for service in services
                    if tag_check.denied_logins or service.replaced_digests
                )
        deferred, refusals = [], {}
        for service in () if tag_check.error else services:
            try:
                if not await self._roll_out(service, tag_check):
                    deferred.append(service.id)
            except NotLeader, Unavailable, UnknownOutcome:
                raise
            except SwarmletError as error:
                refusals[service.id] = error.message

        def record(transaction: Transaction) -> None:
            with editing_tag(transaction, name) as tag:
                # A call that came during the check may be for a later push.
                if tag.pending_calls == before.pending_calls and not tag_check.is_rate_limited:
                    tag.pending_calls = 0
                tag.checked_at.FromDatetime(began)
                tag.deferred_service_ids[:] = deferred
                tag.refusals.clear()
                tag.refusals.update(refusals)
                _record(tag, tag_check, interval_of(services), self._now())

        await self._store.update(record)
        if tag_check.error and tag_check.error != before.error:
            log.warning("cannot check an image", image=name, reason=tag_check.error)

    async def _roll_out(self, checked: pb.Service, tag_check: TagCheck) -> bool:
        """Updates the service to the tag's checked digest if that is due. Returns False if it must wait."""
        service = self._store.view.services.get(checked.id)
        if service is None or followed_tag(service.spec) != followed_tag(checked.spec):
            return True
        if not wants(service, tag_check.digest):
            return True
        # A user who changed the image during the check may have a newer one than was found.
        if tag_check.image is None or is_busy(service) or digest_of(service.spec) != digest_of(checked.spec):
            return False
        spec = deepcopy(service.spec)
        tag_check.image.apply_to(spec.task_template)
        if tag_check.login:
            spec.task_template.container_spec.pull_auth = tag_check.login
        request = pb.UpdateServiceRequest(service_id=service.id, version=service.version.index, spec=spec)
        try:
            with acting_as(FOLLOWER):
                await self._control.update_service(request)
        except Conflict, NotFound:
            return False
        log.info("rolling out a new image", service=spec.name, image=tag_check.image.name)
        return True


def _note_check(checked: pb.Service, tag_check: TagCheck, transaction: Transaction) -> None:
    """Replaces a login that was denied with the one that worked, and ends a hold of a tag that has moved."""
    service = transaction.get(pb.Service, checked.id)
    if service is None or _image_of(service) != _image_of(checked):
        return
    changed = deepcopy(service)
    if service.spec.task_template.container_spec.pull_auth in tag_check.denied_logins:
        renew_login(changed, tag_check.login)
    if tag_check.digest not in service.replaced_digests:
        changed.ClearField("replaced_digests")
    if changed != service:
        transaction.update(changed)


def _image_of(service: pb.Service) -> str:
    return service.spec.task_template.container_spec.image


def _record(tag: pb.FollowedTag, tag_check: TagCheck, interval: timedelta, now: datetime) -> None:
    """Writes a check's result into the tag: its digest, or its error and any backoff."""
    tag.error = tag_check.error
    tag.failures = tag.failures + 1 if tag_check.error else 0
    tag.ClearField("backoff_until")
    if tag_check.is_rate_limited:
        backoff = max(BACKOFF_MIN, min(interval, timedelta(minutes=5))) * (1 << min(tag.failures, 16))
        seconds = min(tag_check.retry_seconds or backoff.total_seconds(), BACKOFF_MAX.total_seconds())
        tag.backoff_until.FromDatetime(now + timedelta(seconds=seconds))
    if tag_check.digest and tag_check.digest != tag.digest:
        tag.digest = tag_check.digest
        tag.found_at.FromDatetime(now)


def _registry_of(name: str) -> str:
    return ImageReference.parse(name).host


def _is_relevant(change: ObjectChange) -> bool:
    """Whether the change concerns a followed tag, a service that follows one, or a recovery."""
    if isinstance(change.current, pb.Cluster):
        return change.differs(lambda cluster: cluster.HasField("recovery"))
    return isinstance(change.current, pb.FollowedTag) or any(
        isinstance(value, pb.Service) and value.spec.follow_image_ns for value in (change.old, change.new)
    )
