"""Both ends of a connection between managers, without a network and on a virtual clock."""

import asyncio
import ssl
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.raft import transport as transport_module
from swarmlet.raft.transport import PeerStreams, StreamTransport
from tests.sim.harness.world.clock import run_virtually

TERM_7 = b"\x00\x00\x00\x02\x08\x07"
TERM_8 = b"\x00\x00\x00\x02\x08\x08"


class End(asyncio.Transport):
    def __init__(self, protocol, host="192.0.2.1"):
        super().__init__({"peername": (host, 2377)})
        self.protocol = protocol
        self.written = b""
        self.waiting_bytes = 0
        self.reading = []
        self.is_aborted = False
        protocol.connection_made(self)

    def write(self, data):
        self.written += data

    def get_write_buffer_size(self):
        return self.waiting_bytes

    def pause_reading(self):
        self.reading.append("paused")

    def resume_reading(self):
        self.reading.append("resumed")

    def is_closing(self):
        return self.is_aborted

    def abort(self):
        self.is_aborted = True


class Caller:
    """A manager whose calls get `answers` in turn, and the last one from then on.

    An answer is an error of connecting, or what then arrives: bytes, and None for the connection's end.
    """

    def __init__(self, *answers, jitter=max):
        self.answers = list(answers)
        self.times, self.ends, self.seen = [], [], []
        self.transport = StreamTransport(self._connect, rng=SimpleNamespace(uniform=jitter))
        self.transport.attach(self)

    async def _connect(self, peer, address, protocol):
        self.times.append(round(asyncio.get_running_loop().time() - 1000, 3))
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        call = protocol()
        self.ends.append(End(call, address))
        for data in answer:
            if data is None:
                call.connection_lost(None)
            else:
                call.data_received(data)

    def on_connected(self, peer):
        self.seen.append(("connected", peer))

    def on_attempt(self, peer, refusal):
        self.refusal = refusal

    def on_disconnected(self, peer, *, timed_out):
        self.seen.append(("timed out" if timed_out else "disconnected", peer))

    async def call(self, seconds=0.01, **peers):
        self.transport.set_peers(peers or {"b": "b:5"})
        await asyncio.sleep(seconds)
        return self


# ---- the caller


@pytest.mark.parametrize(
    ("answers", "jitter", "times"),
    [
        ([OSError("refused")], max, [0, 0.05, 0.15, 0.35, 0.75, 1.25, 1.75]),
        ([OSError("refused")], min, [0, 0.025, 0.075, 0.175, 0.375, 0.625, 0.875]),
        ([Unavailable("no certificate")], max, [0, 0.05, 0.15]),
        ([ValueError("a defect")], max, [0, 0.05, 0.15]),
        ([[None]], max, [0, 0.05, 0.15]),
        ([[]], max, [0, 5.05, 10.15]),
        ([[None], [None], [b"\x01", None], [None]], max, [0, 0.05, 0.15, 0.2, 0.3]),
    ],
    ids=["unreachable", "least jitter", "own error", "defect", "not let in", "silent", "let in once"],
)
def test_connecting_is_retried_with_backoff_until_the_peer_accepts(answers, jitter, times):
    with capture_logs() as logs:
        caller = run_virtually(lambda: Caller(*answers, jitter=jitter).call(times[-1] + 0.01))

    assert caller.times == times
    assert any(line["log_level"] == "error" for line in logs) == isinstance(answers[0], ValueError)


def not_verified(code):
    error = ssl.SSLCertVerificationError()
    error.verify_code = code
    return error


@pytest.mark.parametrize(
    ("answers", "cause"),
    [
        ([not_verified(9)], pb.REFUSAL_CAUSE_NOT_YET_VALID),
        ([not_verified(10)], pb.REFUSAL_CAUSE_EXPIRED),
        ([[None]], pb.REFUSAL_CAUSE_BY_PEER),
        ([not_verified(20)], None),
        ([not_verified(10), OSError("refused")], None),
        ([not_verified(10), [b"\x01"]], None),
    ],
    ids=["not yet valid", "expired", "not let in", "another swarm's", "gone since", "let in since"],
)
def test_the_node_is_notified_why_a_reachable_peer_fails_the_handshake(answers, cause):
    caller = run_virtually(lambda: Caller(*answers).call(1.0))

    assert (caller.refusal and caller.refusal.cause) == cause


@pytest.mark.parametrize(
    ("answer", "is_aborted"),
    [([b"\x01"], False), ([b"\x00"], True), ([b"\x02"], True), ([b"\x01", b"\x01"], True)],
)
def test_any_reply_but_the_single_accept_byte_aborts_the_connection(answer, is_aborted):
    async def story():
        caller = await Caller(answer).call()

        assert caller.ends[0].is_aborted == is_aborted
        assert caller.seen == ([("connected", "b")] if answer[0] == b"\x01" else [])

    run_virtually(story)


@pytest.mark.parametrize(
    ("error", "event"), [(None, "disconnected"), (OSError(), "disconnected"), (TimeoutError(), "timed out")]
)
def test_the_node_is_notified_whether_a_connection_ended_by_a_timeout(error, event):
    async def story():
        caller = await Caller([b"\x01"]).call(60)

        caller.ends[0].protocol.connection_lost(error)
        await asyncio.sleep(0.01)

        assert caller.seen == [("connected", "b"), (event, "b")]

    run_virtually(story)


@pytest.mark.parametrize(
    ("peers", "aborted"),
    [
        ({"b": b"b:5".decode()}, [False]),
        ({"b": "b:5", "c": "c:5"}, [False, False]),
        ({"b": "b:4"}, [True, False]),
        ({"b": "b:6"}, [True, False]),
        ({"c": "b:5"}, [True, False]),
    ],
)
def test_a_connection_lasts_while_its_peer_has_the_same_address(peers, aborted):
    async def story():
        caller = await Caller([b"\x01"]).call()

        await caller.call(**peers)

        assert [end.is_aborted for end in caller.ends] == aborted
        assert (("disconnected", "b") in caller.seen) == aborted[0]

    run_virtually(story)


def test_messages_are_sent_in_the_released_format_only_to_peers_that_accepted():
    async def story():
        caller = await Caller([b"\x01"], [b"\x01"], []).call(b="b:5", c="c:5", silent="d:5")

        for message in (pb.RaftMessage(term=7), pb.RaftMessage(term=8)):
            for peer in ("unknown", "silent", "b", "c"):
                caller.transport.send(peer, message)
            caller.ends[1].abort()

        assert [end.written for end in caller.ends] == [TERM_7 + TERM_8, TERM_7, b""]

    run_virtually(story)


@pytest.mark.parametrize(
    ("waiting_bytes", "frame_bytes_max", "is_sent"),
    [(67_108_858, 6, True), (67_108_859, 6, False), (70_000_000, 6, False), (0, 5, False), (30, 7, True)],
)
def test_a_connection_is_closed_on_over_64_mebibytes_queued_or_an_oversized_frame(
    monkeypatch, waiting_bytes, frame_bytes_max, is_sent
):
    monkeypatch.setattr(transport_module, "MESSAGE_BYTES_MAX", frame_bytes_max)

    async def story():
        caller = await Caller([b"\x01"]).call()
        (end,) = caller.ends
        end.waiting_bytes = waiting_bytes

        caller.transport.send("b", pb.RaftMessage(term=7))

        assert (end.written, end.is_aborted) == ((TERM_7, False) if is_sent else (b"", True))

    run_virtually(story)


# ---- the receiver


def test_a_peers_host_is_taken_from_its_current_connection():
    streams = PeerStreams(lambda *_: None)
    assert streams.host_of("a") == ""
    former = End(streams.accept("a"), "192.0.2.1")
    present = End(streams.accept("a"), "192.0.2.2")

    former.protocol.connection_lost(None)
    assert streams.host_of("a") == "192.0.2.2"
    present.abort()
    assert streams.host_of("a") == ""


def test_closing_ends_every_connection_that_has_not_ended_by_itself():
    streams = PeerStreams(lambda *_: None)
    ends = [End(streams.accept(peer)) for peer in "abc"]
    ends[0].protocol.connection_lost(None)

    streams.close()

    assert [(end.written, end.is_aborted) for end in ends] == [(b"\x01", False), *[(b"\x01", True)] * 2]


async def test_reading_pauses_once_each_time_the_inbox_fills():
    room = None
    end = End(PeerStreams(lambda *_: room).accept("a"))
    end.protocol.data_received(TERM_7)
    assert end.reading == []

    for _ in range(2):
        room = asyncio.get_running_loop().create_future()
        end.protocol.data_received(TERM_7 + TERM_8)
        room.set_result(None)
        await asyncio.sleep(0)

    assert end.reading == ["paused", "resumed", "paused", "resumed"]


@pytest.mark.parametrize(("ends_at_once", "reading"), [(True, []), (False, ["paused"])])
async def test_a_connection_that_has_ended_is_neither_paused_nor_resumed(ends_at_once, reading):
    room = asyncio.get_running_loop().create_future()

    def on_message(*_):
        end.is_aborted = ends_at_once
        return room

    end = End(PeerStreams(on_message).accept("a"))
    end.protocol.data_received(TERM_7)
    end.abort()
    room.set_result(None)
    await asyncio.sleep(0)

    assert end.reading == reading
