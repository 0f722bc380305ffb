"""What the front ends share: logs that are followed from one leader to the next."""

import asyncio
from collections.abc import AsyncGenerator

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.control.interface import ControlInterface
from swarmlet.control.serving import frontend


class Leaders(ControlInterface):
    """Each is lost after some seconds, in which it may have a line to tell; then there is none."""

    def __init__(self, *reigns: tuple[float, str]) -> None:
        self._reigns = list(reigns)
        self.now = 0.0

    async def service_logs(  # type: ignore[override]
        self, request: pb.ServiceLogsRequest
    ) -> AsyncGenerator[pb.ServiceLogsResponse]:
        seconds, text = self._reigns.pop(0) if self._reigns else (10.0, "")
        if text:
            line = pb.LogLine(task_id="t1", data=text.encode())
            line.timestamp.FromSeconds(int(self.now) + 1)
            yield pb.ServiceLogsResponse(lines=[line])
        self.now += seconds
        raise Unavailable("the leader was lost")


@pytest.fixture
def without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend, "_PAUSE_SECONDS", 0)


@pytest.mark.usefixtures("without_pauses")
async def test_following_a_quiet_services_logs_continues_on_the_next_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    control = Leaders((300, "first"), (20, ""), (20, ""), (300, ""), (1, "last"))
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: control.now)
    request = pb.ServiceLogsRequest(reference="web", options=pb.LogOptions(follow=True, stdout=True))
    seen: list[bytes] = []

    with pytest.raises(Unavailable):
        async for response in frontend.followed_logs(lambda: control, request):
            seen += [line.data for line in response.lines]

    assert seen == [b"first", b"last"]
    assert control.now == pytest.approx(641 + frontend.LEADERLESS_TIMEOUT_SECONDS, abs=10)
