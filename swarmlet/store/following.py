"""The rules for services that follow their image's tag: when it is checked, and who gets a new digest.

Shared by the leader, which applies them, and `control`, which explains them to users.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import Final

from swarmlet.api import pb
from swarmlet.api.updatestate import PAUSED
from swarmlet.registry.reference import followed_tag, have_same_registry
from swarmlet.rules.services.updates import stored_templates
from swarmlet.store.authors import controller, current_author
from swarmlet.store.tables import Tables

FOLLOWER: Final = controller("follow-image")
ROLLED_BACK_MAX: Final = 20
RETRY_DELAY: Final = timedelta(minutes=1)
"""After a failed check of a tag with a longer interval; doubled with each failure."""
_ENDED = (pb.UPDATE_STATE_NONE, pb.UPDATE_STATE_COMPLETED, pb.UPDATE_STATE_ROLLBACK_COMPLETED)
_EPOCH = datetime.fromtimestamp(0, UTC)


def digest_of(spec: pb.ServiceSpec) -> str:
    return spec.task_template.container_spec.image.partition("@")[2]


def interval_of(services: Sequence[pb.Service]) -> timedelta:
    """Returns the shortest check interval of services that follow the same tag: they share its checks."""
    return timedelta(microseconds=min(service.spec.follow_image_ns for service in services) // 1_000)


def next_turn(name: str, interval: timedelta, after: datetime) -> datetime:
    """Returns the tag's first regular check after `after`.

    Every tag has a moment of its own within the interval, which spreads the requests out.
    """
    offset = interval * (zlib.crc32(name.encode()) / 2**32)
    return after + interval - (after - _EPOCH - offset) % interval


def next_check(tag: pb.FollowedTag, interval: timedelta) -> datetime:
    """The next regular check of a tag that has had one."""
    checked_at = tag.checked_at.ToDatetime(UTC)
    if tag.HasField("backoff_until"):
        return next_turn(tag.spec.name, min(interval, RETRY_DELAY), tag.backoff_until.ToDatetime(UTC))
    turn = next_turn(tag.spec.name, interval, checked_at)
    return min(turn, checked_at + RETRY_DELAY * (1 << min(tag.failures - 1, 16))) if tag.failures else turn


def is_busy(service: pb.Service) -> bool:
    """Whether a new digest has to wait for the service's update.

    One that a broken image has paused does not hold up the next image, which probably mends it.
    """
    state = service.update_status.state
    if state in PAUSED:
        return _without_image(service.spec) != _without_image(service.previous_spec)
    return state not in _ENDED


def _without_image(spec: pb.ServiceSpec) -> pb.TaskSpec:
    task = deepcopy(spec.task_template)
    task.container_spec.image, task.container_spec.pull_auth = "", b""
    task.placement.SetInParent()
    task.placement.ClearField("platforms")
    return task


def note_rollback(service: pb.Service, undone: pb.ServiceSpec) -> None:
    """Remembers the image of the `undone` spec, which a rollback has replaced in `service`."""
    digest, restored = digest_of(undone), digest_of(service.spec)
    if digest and digest != restored and (undone.follow_image_ns or service.spec.follow_image_ns):
        earlier = [each for each in service.rolled_back_digests if each not in (digest, restored)]
        service.rolled_back_digests[:] = [*earlier, digest][-ROLLED_BACK_MAX:]


def note_replacement(service: pb.Service, replaced: pb.ServiceSpec) -> None:
    """Remembers the image of the `replaced` spec if a user has chosen another one for a following service.

    Only the next check can tell whether the user's image is older than the tag's, or newer.
    """
    digest, chosen = digest_of(replaced), digest_of(service.spec)
    if not (replaced.follow_image_ns and service.spec.follow_image_ns) or current_author() == FOLLOWER:
        service.ClearField("replaced_digests")
    elif digest and chosen and digest != chosen:
        earlier = [each for each in service.replaced_digests if each not in (digest, chosen)]
        service.replaced_digests[:] = [*earlier, digest][-ROLLED_BACK_MAX:]


def wants(service: pb.Service, digest: str) -> bool:
    """Whether the service is to get the digest that its tag has."""
    return digest not in (digest_of(service.spec), *service.rolled_back_digests, *service.replaced_digests)


def renew_login(service: pb.Service, login: bytes) -> None:
    """Gives the login to all that new tasks are made from. It is no update: no task is replaced."""
    image = service.spec.task_template.container_spec.image
    for task in stored_templates(service):
        if have_same_registry(task.container_spec.image, image):
            task.container_spec.pull_auth = login


def add_follow_status(view: Tables, shown: pb.Service) -> None:
    if shown.spec.follow_image_ns:
        shown.follow_status.CopyFrom(follow_status(view, shown))


def follow_status(view: Tables, service: pb.Service) -> pb.FollowStatus:
    """What was found for a service that follows its image, when, or why not."""
    tag = view.followed_tags.by_name(followed_tag(service.spec))
    if tag is None or not tag.HasField("checked_at"):
        return pb.FollowStatus(message="not checked yet")
    status = pb.FollowStatus(digest=tag.digest, checked_at=tag.checked_at, message=_explain(tag, service))
    if tag.digest:
        status.found_at.CopyFrom(tag.found_at)
    interval = interval_of([service, *view.services.find("followed_tag", tag.spec.name)])
    status.next_check_at.FromDatetime(next_check(tag, interval))
    return status


def _explain(tag: pb.FollowedTag, service: pb.Service) -> str:
    if tag.error:
        return tag.error
    if tag.digest == digest_of(service.spec):
        return "up to date"
    if tag.digest in service.rolled_back_digests:
        return (
            "this digest was rolled back, and is not tried again: push another image, or deploy it with "
            f'"swarmlet service update --image {tag.spec.name} {service.spec.name}"'
        )
    if tag.digest in service.replaced_digests:
        return (
            "a user has replaced this digest with another, which stays until the next push; or deploy it "
            f'with "swarmlet service update --image {tag.spec.name} {service.spec.name}"'
        )
    if service.id in tag.refusals:
        return f"cannot roll this digest out: {tag.refusals[service.id]}"
    if is_busy(service):
        return "waiting for the service's present update to end"
    return "the service's image has changed since the last check"
