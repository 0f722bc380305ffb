"""Searches all lines that the nodes keep of a log, and then its new ones. A page could not hold them all."""

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from copy import deepcopy
from datetime import UTC, datetime
from typing import Final

from swarmlet.api import pb
from swarmlet.api.logposition import LogPosition
from swarmlet.control.interface import ControlInterface
from swarmlet.control.serving.frontend import followed_logs

_ESCAPE_SEQUENCE: Final = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*\x07|.)")


def shown_text(data: bytes) -> str:
    """Returns a line as a page shows it: without colours and cursor movements, which are for terminals."""
    return _ESCAPE_SEQUENCE.sub("", data.decode(errors="replace"))


class LogSearch:
    """The lines that contain a text, in any case. Read `past` to its end, and then `future`.

    They are two requests, because a followed log does not tell when the last existing line has come.
    """

    def __init__(
        self, control: Callable[[], ControlInterface], request: pb.ServiceLogsRequest, text: str
    ) -> None:
        self._control = control
        self._request = deepcopy(request)
        self._request.options.tail = -1
        self._request.options.follow = False
        self._position = LogPosition(self._request.options, datetime.now(UTC))
        self._text = text.casefold()

    async def past(self) -> AsyncIterator[pb.ServiceLogsResponse]:
        """Yields the existing matches as history, and then a response that ends it. Raises SwarmletError."""
        async for response in self._matches(self._request):
            response.is_history = True
            yield response
        yield pb.ServiceLogsResponse()

    def future(self) -> AsyncIterator[pb.ServiceLogsResponse]:
        """Yields the matches that follow those of `past`. Raises SwarmletError."""
        request = deepcopy(self._request)
        request.options.CopyFrom(self._position.resumed())
        request.options.follow = True
        return self._matches(request)

    async def _matches(self, request: pb.ServiceLogsRequest) -> AsyncIterator[pb.ServiceLogsResponse]:
        async with aclosing(followed_logs(self._control, request)) as responses:  # type: ignore[type-var]
            async for response in responses:
                new_lines = self._position.new_of(response.lines)
                lines = [line for line in new_lines if self._text in shown_text(line.data).casefold()]
                yield pb.ServiceLogsResponse(
                    lines=lines, warnings=response.warnings, is_history=response.is_history
                )
                # Responses that are queued already would come without a pause.
                await asyncio.sleep(0)
