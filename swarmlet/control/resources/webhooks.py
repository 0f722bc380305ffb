"""Webhooks: secret URLs that make the leader check a service's image at once.

They are part of their service, as digests: what a manager stores cannot be used to call one.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from swarmlet.api.ids import id_from
from swarmlet.control.base import ControlBase
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.leader_only import not_leader
from swarmlet.control.references import find_named
from swarmlet.control.resources.access import DIGEST_BYTES
from swarmlet.registry.reference import followed_tag
from swarmlet.store.authors import HOOK
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables

WEBHOOKS_PER_SERVICE_MAX: Final = 10
CALLS_PER_MINUTE_MAX: Final = 30
_ID_LENGTH: Final = 12


class Webhooks(ControlBase):
    async def create_webhook(self, request: pb.CreateWebhookRequest) -> pb.CreateWebhookResponse:
        """Adds a webhook to a service. Raises FailedPrecondition for a service that follows no image."""
        if len(request.digest) != DIGEST_BYTES:
            raise InvalidArgument("the digest of a webhook must be a SHA-256")
        operation_id = self._operation_id(request.operation_id)
        webhook = pb.Webhook(id=id_from("webhook", operation_id)[:_ID_LENGTH], digest=request.digest)
        webhook.created_at.FromDatetime(self.now())

        def create(transaction: Transaction) -> None:
            service = find_named(transaction.view.services, request.service_id)
            _followed_tag(service)
            if len(service.webhooks) >= WEBHOOKS_PER_SERVICE_MAX:
                raise InvalidArgument(
                    f"service {service.spec.name} has {WEBHOOKS_PER_SERVICE_MAX} hooks: "
                    "remove those that are no longer needed"
                )
            with transaction.edit(service) as changed:
                changed.webhooks.append(webhook)

        return pb.CreateWebhookResponse(id=webhook.id, index=await self._commit(operation_id, create))

    async def list_webhooks(self, request: pb.ListWebhooksRequest) -> pb.ListWebhooksResponse:
        table = self.store.view.services
        if request.digest:
            services = table.find("webhook", request.digest)
        else:
            services = [find_named(table, request.service_id)] if request.service_id else list(table)
        return pb.ListWebhooksResponse(
            webhooks=(
                pb.Webhook(id=hook.id, created_at=hook.created_at, service_name=service.spec.name)
                for service in services
                for hook in service.webhooks
                if request.digest in (b"", hook.digest)
            )
        )

    async def remove_webhook(self, request: pb.RemoveWebhookRequest) -> pb.RemoveWebhookResponse:
        def remove(transaction: Transaction) -> None:
            service = _owner(transaction.view, request.id, f"hook {request.id} not found")
            with transaction.edit(service) as changed:
                del changed.webhooks[[hook.id for hook in service.webhooks].index(request.id)]

        return pb.RemoveWebhookResponse(index=await self._commit(request.operation_id, remove))

    async def call_webhook(self, request: pb.CallWebhookRequest) -> pb.CallWebhookResponse:
        """Requests a check of the tag that the webhook's service follows.

        Raises NotFound, and ResourceExhausted above CALLS_PER_MINUTE_MAX for a service.
        """
        if not self.consensus.is_leader:
            raise not_leader(self.consensus)
        for service in self.store.view.services.find("webhook", request.digest):
            self._count_call(service.id)

        def call(transaction: Transaction) -> None:
            service = _owner(transaction.view, request.digest, "no such hook")
            with editing_tag(transaction, _followed_tag(service)) as tag:
                tag.pending_calls += 1

        return pb.CallWebhookResponse(index=await self._commit(request.operation_id, call))

    @cached_property
    def _recent_calls(self) -> deque[tuple[datetime, str]]:
        """The time and service id of recent webhook calls, oldest first, for the rate limit."""
        return deque()

    def _count_call(self, service_id: str) -> None:
        """Records a webhook call. Raises ResourceExhausted above the service's rate limit."""
        calls, now = self._recent_calls, self.now()
        while calls and abs(now - calls[0][0]) >= timedelta(minutes=1):
            calls.popleft()
        if sum(called == service_id for _, called in calls) >= CALLS_PER_MINUTE_MAX:
            raise ResourceExhausted(f"more than {CALLS_PER_MINUTE_MAX} calls in a minute: try again later")
        calls.append((now, service_id))


async def call_as_hook(
    control_for: Callable[[CallOptions], ControlInterface], digest: bytes, is_push: bool
) -> None:
    """Calls the webhook with this digest, with the webhook as the author. Raises NotFound.

    Without `is_push`, only checks that the webhook exists.
    """
    # Read this manager's own state, so that guessed URLs cost the leader nothing.
    request = pb.ListWebhooksRequest(digest=digest)
    webhooks = (await control_for(CallOptions(may_be_stale=True)).list_webhooks(request)).webhooks
    if not webhooks or not digest:
        raise NotFound("no such hook")
    if is_push:
        options = CallOptions(author=pb.Author(kind=HOOK, name=webhooks[0].id))
        await control_for(options).call_webhook(pb.CallWebhookRequest(digest=digest))


@contextmanager
def editing_tag(transaction: Transaction, name: str) -> Iterator[pb.FollowedTag]:
    """Yields the record of a followed image tag for editing, and creates the record if it is missing."""
    if (stored_tag := transaction.view.followed_tags.by_name(name)) is not None:
        with transaction.edit(stored_tag) as tag:
            yield tag
    else:
        tag = pb.FollowedTag(id=id_from("tag", name), spec=pb.FollowedTagSpec(name=name))
        yield tag
        transaction.create(tag)


def _owner(view: Tables, id_or_digest: str | bytes, missing: str) -> pb.Service:
    """Returns the service that has this webhook. Raises NotFound with the message `missing`."""
    for service in view.services.find("webhook", id_or_digest):
        return service
    raise NotFound(missing)


def _followed_tag(service: pb.Service) -> str:
    """Returns the image tag that the service follows. Raises FailedPrecondition if it follows none."""
    if not (name := followed_tag(service.spec)):
        raise FailedPrecondition(
            f"service {service.spec.name} does not follow its image: turn that on with "
            f'"swarmlet service update --follow-image 5m {service.spec.name}"'
        )
    return name
