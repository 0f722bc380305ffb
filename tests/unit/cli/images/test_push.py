"""A push is repeated when the leader changes or a node loses its session, but not for ever."""

from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.cli.images.archive import SavedImage, write_archive
from swarmlet.cli.images.push import push, spec_of
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.transport.ttrpc.blocking import CallFailed, StatusCode
from tests.unit.cli.images.archives import APPLICATION, BASE, classic, tar_of

LEADER_CHANGED = CallFailed(StatusCode.DEADLINE_EXCEEDED, "the swarm's leader changed while the command ran")
SESSION_LOST = CallFailed(StatusCode.UNAVAILABLE, "node a: it was disconnected")


class Leaders:
    """Fails one upload halfway with each of the errors, and then takes the image."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.abandoned = []
        self.received = b""

    def push_image(self, requests):
        responses = self._responses(requests)
        return type("Call", (), {"__iter__": lambda _: responses, "cancel": lambda _: None})()

    def _responses(self, requests):
        next(requests)
        yield pb.PushImageResponse(layers_present=0)
        if self.errors:
            next(requests)
            self.abandoned.append(requests)
            raise self.errors.pop(0)
        # The threads of earlier attempts may wake at any time.
        assert not any(list(each) for each in self.abandoned)
        self.received = b"".join(request.data for request in requests)
        yield pb.PushImageResponse(stored_on=["a"])


@pytest.fixture
def pushed(monkeypatch, tmp_path):
    """Pushes an image to the leaders, and returns its archive."""
    for method in ("check", "await_restart"):
        monkeypatch.setattr(f"swarmlet.client.client.Address.{method}", lambda *_: None)

    def pushed(leaders):
        client = Client(str(tmp_path / "socket"), 30, is_patient=False, stale=False, answer_bytes_max=None)
        client.control = SimpleNamespace(PushImage=leaders.push_image)
        variant = SavedImage("shop", tar_of(classic(BASE, APPLICATION))).variant("linux/amd64")
        spec = spec_of("shop", [variant])
        display = SimpleNamespace(show=lambda *_, **__: None, close=lambda: None)
        push(client, "shop", spec, [variant], display)
        return b"".join(data for data, _ in write_archive(spec.name, variant, 0))

    return pushed


def test_a_push_outlives_an_election_and_a_lost_session(pushed):
    leaders = Leaders(LEADER_CHANGED, SESSION_LOST, LEADER_CHANGED)

    archive = pushed(leaders)

    assert leaders.received == archive


@pytest.mark.parametrize("error", [LEADER_CHANGED, SESSION_LOST], ids=["election", "session"])
def test_a_push_that_is_interrupted_every_time_fails_with_the_reason(pushed, error):
    leaders = Leaders(*[error] * 9)

    with pytest.raises(CliError, match=error.details()):
        pushed(leaders)

    assert len(leaders.abandoned) == 5
