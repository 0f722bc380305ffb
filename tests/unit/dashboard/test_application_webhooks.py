"""Webhooks that trigger a check of a followed image."""

import hashlib
import json

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.control.resources.webhooks import CALLS_PER_MINUTE_MAX
from tests.builders import a_service
from tests.unit.dashboard.pages import the_pages

CREATE = pb.CreateWebhookRequest(service_id="web", digest=hashlib.sha256(b"secret").digest())
EVENTS = {"Content-Type": "application/vnd.docker.distribution.events.v1+json"}


@pytest.fixture
async def pages():
    service = a_service("web")
    service.spec.follow_image_ns = 10**11
    async with the_pages(service) as served:
        await served.fixture.control.create_webhook(CREATE)
        yield served


async def call(pages, secret="secret", **request):
    async with pages.client.post(f"/hooks/{secret}", **request) as response:
        return response.status


def pending(pages):
    return sum(tag.pending_calls for tag in pages.fixture.store.view.followed_tags)


async def test_a_hook_accepts_any_host_header_and_body_but_needs_its_secret(pages):
    assert await call(pages, data=b"\xff no JSON", headers={"Host": "deploy.example.com"}) == 202
    assert await call(pages, "guess") == 404
    assert pending(pages) == 1


@pytest.mark.parametrize(
    ("event", "calls"),
    [
        ({"action": "push", "target": {"tag": "1"}}, 1),
        ({"action": "push", "target": {"digest": "of a layer"}}, 0),
        ({"action": "pull", "target": {"tag": "1"}}, 0),
        ({"of": "another form"}, 1),
    ],
)
async def test_only_tag_pushes_in_registry_notifications_trigger_a_hook(pages, event, calls):
    assert await call(pages, data=json.dumps({"events": [event]}), headers=EVENTS) < 300
    assert pending(pages) == calls


async def test_the_caller_of_a_hook_cannot_choose_the_image(pages):
    event = {"action": "push", "target": {"repository": "chosen", "tag": "chosen", "digest": "sha256:chosen"}}

    await call(pages, data=json.dumps({"events": [event]}), headers=EVENTS, params={"tag": "chosen"})

    view = pages.fixture.store.view
    assert pending(pages) == 1
    assert "chosen" not in str([*view.services, *view.followed_tags])


async def test_a_flood_of_hook_calls_is_rate_limited(pages):
    statuses = [await call(pages) for _ in range(CALLS_PER_MINUTE_MAX + 2)]

    assert statuses == [202] * CALLS_PER_MINUTE_MAX + [429] * 2


async def test_a_hook_is_listed_and_stops_working_when_it_is_removed(pages):
    control = pages.fixture.control
    (hook,) = (await control.list_webhooks(pb.ListWebhooksRequest())).webhooks
    assert (hook.service_name, hook.digest) == ("web", b"")

    await control.remove_webhook(pb.RemoveWebhookRequest(id=hook.id))

    assert await call(pages) == 404


async def test_a_service_that_follows_no_image_tag_gets_no_hook():
    async with the_pages(a_service("web")) as served:
        with pytest.raises(FailedPrecondition, match="--follow-image"):
            await served.fixture.control.create_webhook(CREATE)
