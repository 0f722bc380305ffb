"""Reads past events."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from swarmlet.api import pb
from tests.builders import NOW
from tests.unit.control.fakes import ControlFixture


async def history(fixture: ControlFixture, **fields: Any) -> list[pb.Event]:
    """All that happened so far."""
    request = pb.EventsRequest(**fields)
    request.since.FromDatetime(NOW - timedelta(hours=1))
    request.until.FromDatetime(NOW)
    return [event async for response in fixture.control.events(request) for event in response.events]
