"""Length-prefixed messages are reassembled however the stream is split."""

import random

import pytest

from swarmlet.api.wire import MESSAGE_BYTES_MAX
from swarmlet.transport.framing import Frames, framed


def test_messages_survive_a_framing_round_trip() -> None:
    rng = random.Random(1)
    messages = [rng.randbytes(rng.choice([0, 1, 3, 500])) for _ in range(200)]
    sent = b"".join(map(framed, messages))

    frames, received = Frames(), []
    while sent:
        size = rng.choice([1, 2, 7, 900])
        received += frames.feed(sent[:size])
        sent = sent[size:]

    assert received == messages


def test_a_message_that_is_too_large_is_refused_before_it_is_read() -> None:
    with pytest.raises(ValueError, match="limit"):
        list(Frames().feed((MESSAGE_BYTES_MAX + 1).to_bytes(4, "big")))
