"""The rules for services that follow their image's tag: when it is checked, and who gets a new digest.

Shared by the leader, which applies them, and `control`, which explains them to users.
"""

import zlib
from collections.abc import Sequence
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import Final

from swarmlet.api import pb
from swarmlet.api.updatestate import PAUSED
from swarmlet.registry.reference import followed_tag, have_same_registry
from swarmlet.rules.services.updates import last_good_spec, stored_templates
from swarmlet.store.authors import controller, current_author
from swarmlet.store.tables import Tables

FOLLOWER: Final = controller("follow-image")
ROLLED_BACK_MAX: Final = 20
RETRY_DELAY: Final = timedelta(minutes=1)
"""The delay after a failed check, if the tag's interval is longer. It doubles with each failure."""
_ENDED = (pb.UPDATE_STATE_NONE, pb.UPDATE_STATE_COMPLETED, pb.UPDATE_STATE_ROLLBACK_COMPLETED)
_EPOCH = datetime.fromtimestamp(0, UTC)


def digest_of(spec: pb.ServiceSpec) -> str:
    """Returns the digest that the spec's image is pinned to; empty if there is none."""
    return spec.task_template.container_spec.image.partition("@")[2]


def interval_of(services: Sequence[pb.Service]) -> timedelta:
    """Returns the shortest check interval of services that follow the same tag: they share its checks."""
    return timedelta(microseconds=min(service.spec.follow_image_ns for service in services) // 1_000)


def next_turn(name: str, interval: timedelta, after: datetime) -> datetime:
    """Returns the tag's first regular check after `after`.

    Every tag has its own offset within the interval, which spreads the requests out.
    """
    offset = interval * (zlib.crc32(name.encode()) / 2**32)
    return after + interval - (after - _EPOCH - offset) % interval


def next_check(tag: pb.FollowedTag, interval: timedelta) -> datetime:
    """Returns when to check an already checked tag again, allowing for failures and backoff."""
    checked_at = tag.checked_at.ToDatetime(UTC)
    if tag.HasField("backoff_until"):
        return next_turn(tag.spec.name, min(interval, RETRY_DELAY), tag.backoff_until.ToDatetime(UTC))
    regular = next_turn(tag.spec.name, interval, checked_at)
    return (
        min(regular, checked_at + RETRY_DELAY * (1 << min(tag.failures - 1, 16))) if tag.failures else regular
    )


def is_busy(service: pb.Service) -> bool:
    """Whether a new digest has to wait for the service's update.

    An update or rollback that a broken image has paused does not delay the next one, which probably fixes it.
    """
    state = service.update_status.state
    if state in PAUSED:
        return _without_image(service.spec) != _without_image(last_good_spec(service))
    return state not in _ENDED


def _without_image(spec: pb.ServiceSpec) -> pb.TaskSpec:
    """Returns a copy of the task template without its image, registry login and platforms."""
    task = deepcopy(spec.task_template)
    task.container_spec.image, task.container_spec.pull_auth = "", b""
    task.placement.SetInParent()
    task.placement.ClearField("platforms")
    return task


def note_rollback(service: pb.Service, undone: pb.ServiceSpec) -> None:
    """Records in `service` the image of the `undone` spec, which a rollback has replaced."""
    digest, restored = digest_of(undone), digest_of(service.spec)
    if digest and digest != restored and (undone.follow_image_ns or service.spec.follow_image_ns):
        earlier = [
            other_digest
            for other_digest in service.rolled_back_digests
            if other_digest not in (digest, restored)
        ]
        service.rolled_back_digests[:] = [*earlier, digest][-ROLLED_BACK_MAX:]


def note_replacement(service: pb.Service, replaced: pb.ServiceSpec) -> None:
    """Remembers the image of the `replaced` spec if a user has chosen another one for a following service.

    Only the next check can tell whether the user's image is older than the tag's, or newer.
    """
    digest, chosen = digest_of(replaced), digest_of(service.spec)
    if not (replaced.follow_image_ns and service.spec.follow_image_ns) or current_author() == FOLLOWER:
        service.ClearField("replaced_digests")
    elif digest and chosen and digest != chosen:
        earlier = [
            other_digest for other_digest in service.replaced_digests if other_digest not in (digest, chosen)
        ]
        service.replaced_digests[:] = [*earlier, digest][-ROLLED_BACK_MAX:]


def wants(service: pb.Service, digest: str) -> bool:
    """Whether to roll `digest` out: the service does not run it, and it was not rolled back or replaced."""
    return digest not in (digest_of(service.spec), *service.rolled_back_digests, *service.replaced_digests)


def renew_login(service: pb.Service, login: bytes) -> None:
    """Sets the login in the service's task templates that use the image's registry. No task is replaced."""
    image = service.spec.task_template.container_spec.image
    for task in stored_templates(service):
        if have_same_registry(task.container_spec.image, image):
            task.container_spec.pull_auth = login


def add_follow_status(view: Tables, service_copy: pb.Service) -> None:
    """Fills in `follow_status` on a copy of a service, if it follows its image."""
    if service_copy.spec.follow_image_ns:
        service_copy.follow_status.CopyFrom(follow_status(view, service_copy))


def follow_status(view: Tables, service: pb.Service) -> pb.FollowStatus:
    """Returns the result of the last check of the service's followed tag, and the time of the next."""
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
    """Returns a message that says whether the service runs the tag's digest, and why not."""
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
