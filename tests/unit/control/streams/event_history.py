"""Reads past events."""

from datetime import timedelta
from typing import Any

from swarmlet.api import pb
from tests.builders import NOW
from tests.unit.control.fakes import ControlFixture


async def history(fixture: ControlFixture, **fields: Any) -> list[pb.Event]:
    """Returns the events of the hour up to `NOW`. `fields` are set in the request."""
    request = pb.EventsRequest(**fields)
    request.since.FromDatetime(NOW - timedelta(hours=1))
    request.until.FromDatetime(NOW)
    return [event async for response in fixture.control.events(request) for event in response.events]
