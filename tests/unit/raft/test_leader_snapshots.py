"""How a leader sends its snapshot to a follower far behind, and how that receives and installs it."""

from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.raft.state import Outcome, RaftSettings
from tests.unit.raft.driven_core import WRITE, DrivenCore, append, change, received, snapshot

PART = bytes(400)


def chunks(sent):
    return [each.message.snapshot_chunk for each in sent if each.message.HasField("snapshot_chunk")]


def sending():
    """Returns a leader that has begun to read its snapshot for ann, and that transfer."""
    bob = DrivenCore().lead()
    bob.hear_rejection("ann", 2)
    bob.run()
    return bob, bob.reads.pop()[1]


def finish_read(bob, transfer, offset, data=PART, last_index=300):
    """The snapshot has 1000 bytes."""
    transfer.source = SimpleNamespace(snapshot=snapshot(last_index, 700), size=1000)
    bob.part_read("ann", transfer, offset, data)
    return chunks(bob.take_sent())


def hear_position(bob, next_offset, last_index=300):
    bob.hear("ann", snapshot_reply={"last_index": last_index, "next_offset": next_offset})


@pytest.mark.parametrize(("next_index", "gets_snapshot"), [(299, True), (300, True), (301, False)])
def test_the_snapshot_is_sent_only_if_the_log_lacks_what_a_follower_needs(next_index, gets_snapshot):
    bob = DrivenCore().lead()

    bob.hear_rejection("ann", next_index)

    assert (bool(chunks(bob.run())), bool(bob.reads)) == (gets_snapshot, gets_snapshot)


def test_empty_snapshot_parts_serve_as_heartbeats_while_a_part_is_read_from_disk():
    bob, _ = sending()

    sent = bob.run(after_seconds=0.1)

    heartbeat = pb.SnapshotChunk(last_index=300, last_term=700, round=4)
    assert sent[0] == (
        "ann",
        pb.RaftMessage(term=704, snapshot_chunk=heartbeat, sender_address="bob:1"),
        False,
    )
    assert bob.reads == []


@pytest.mark.parametrize(("offset", "size", "is_last"), [(0, 999, False), (0, 1000, True), (600, 400, True)])
def test_the_part_that_reaches_the_end_is_marked_as_the_last(offset, size, is_last):
    bob, transfer = sending()
    finish_read(bob, transfer, 0)
    hear_position(bob, offset)

    [chunk] = finish_read(bob, transfer, offset, bytes(size))

    assert (chunk.offset, len(chunk.data), chunk.last) == (offset, size, is_last)


def test_a_snapshot_part_identifies_the_snapshot_that_it_was_read_from():
    bob, transfer = sending()

    assert finish_read(bob, transfer, 0, last_index=302)[0].last_index == 302


@pytest.mark.parametrize(
    ("next_offset", "last_index", "seconds", "reads"),
    [
        (800, 300, 0, True),
        (0, 300, 0, True),
        (999, 300, 0, True),
        (1000, 300, 0, False),
        (1001, 300, 0, False),
        (800, 299, 0, False),
        (800, 301, 0, False),
        (400, 300, 0.99, False),
        (400, 300, 1.0, True),
        (400, 300, 1.5, True),
    ],
)
def test_a_part_is_read_when_the_followers_offset_changes_or_its_ack_is_overdue(
    next_offset, last_index, seconds, reads
):
    bob, transfer = sending()
    finish_read(bob, transfer, 0)
    hear_position(bob, 400)
    finish_read(bob, transfer, 400)
    bob.reads.clear()
    bob.time += seconds

    hear_position(bob, next_offset, last_index)

    assert [read.acknowledged for _, read in bob.reads] == ([next_offset] if reads else [])


@pytest.mark.parametrize("next_offset", [0, 800])
def test_a_read_part_is_dropped_if_the_follower_now_needs_another_offset(next_offset):
    bob, transfer = sending()
    finish_read(bob, transfer, 0)
    hear_position(bob, 400)
    hear_position(bob, next_offset)
    assert len(bob.reads) == 1, "one read at a time"

    assert finish_read(bob, transfer, 400) == []
    assert (len(bob.reads), transfer.acknowledged) == (2, next_offset)


def test_nothing_is_sent_or_skipped_before_the_snapshot_is_open():
    bob, transfer = sending()

    hear_position(bob, 400)
    bob.part_read("ann", transfer, 0, PART)

    assert (bob.take_sent(), transfer.acknowledged) == ([], 0)


@pytest.mark.parametrize(
    "end", [lambda bob: bob.hear_confirmation("ann", 300), lambda bob: bob.peer_disconnected("ann")]
)
def test_a_transfer_that_has_ended_sends_and_reads_no_more(end):
    bob, transfer = sending()

    end(bob)
    hear_position(bob, 400)

    assert (finish_read(bob, transfer, 0), bob.reads) == ([], [])


def test_a_snapshot_transfer_restarts_once_after_a_read_failure():
    bob, failed = sending()

    for _ in range(2):
        bob.part_not_read("ann", failed)
        bob.run(after_seconds=0.1)

    assert len(bob.reads) == 1
    assert finish_read(bob, failed, 0) == []


@pytest.mark.parametrize(("sender", "confirmed"), [("ann", 2), ("zoe", 0)])
def test_a_members_answer_to_a_part_confirms_its_round(sender, confirmed):
    bob = DrivenCore().lead()

    bob.hear(sender, snapshot_reply={"round": 2})

    assert (bob.confirmed_round(), "zoe" in bob.heard_at) == (confirmed, False)


def hear_part(bob, sender="cat", term=None, **fields):
    chunk = {"last_index": 400, "last_term": 702, "data": PART, "round": 7} | fields
    return bob.hear(sender, term, snapshot_chunk=chunk)


def positions(sent):
    return [each.message.snapshot_reply.next_offset for each in sent]


def receiving():
    """Returns a follower that has written the first 400 bytes of cat's snapshot, and that snapshot."""
    bob = DrivenCore()
    assert hear_part(bob) == [], "nothing is confirmed before it is written"
    incoming, chunk = bob.writes.pop()
    bob.part_written(incoming, chunk)
    reply = pb.SnapshotReply(last_index=400, next_offset=400, round=7)
    assert bob.take_sent() == [("cat", pb.RaftMessage(term=703, snapshot_reply=reply), True)]
    return bob, incoming


@pytest.mark.parametrize("last_index", [302, 303])
def test_a_snapshot_of_already_committed_entries_is_confirmed_without_being_written(last_index):
    bob = DrivenCore()

    [sent] = hear_part(bob, last_index=last_index, last_term=last_index + 400)

    assert sent.message.append_reply == pb.AppendReply(success=True, next_index=304, round=7)
    assert bob.writes == []


def test_a_received_snapshot_reveals_how_many_committed_entries_are_missing():
    bob, _ = receiving()

    hear_part(bob, last_index=350)

    assert bob.missing_entries == 97


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({"offset": 400}, []),
        ({"offset": 0}, [400]),
        ({"offset": 800}, [400]),
        ({"offset": 400, "data": b""}, [400]),
        ({"offset": 400, "last_index": 399}, [0]),
        ({"offset": 400, "last_index": 401}, [0]),
        ({"offset": 400, "last_term": 703}, [0]),
        ({"offset": 400, "sender": "ann", "term": 704}, [0]),
    ],
)
def test_only_the_next_part_is_written_and_any_other_gets_the_expected_offset(fields, told):
    bob, _ = receiving()

    assert positions(hear_part(bob, **fields)) == told
    assert len(bob.writes) == (0 if told else 1)


def test_no_part_is_written_during_another_write_or_after_the_last():
    bob, _ = receiving()
    hear_part(bob, offset=400, last=True)
    assert positions(hear_part(bob, offset=400)) == [400]

    bob.part_written(*bob.writes.pop())

    assert positions(hear_part(bob, offset=800)) == [800, 800]
    assert bob.writes == []


def test_a_superseded_snapshot_sends_no_reply_and_does_not_abort_the_newer_transfer():
    bob, replaced = receiving()
    hear_part(bob, offset=400)
    hear_part(bob, last_index=500)

    for write in bob.writes:
        bob.part_written(*write)
    bob.refuse_snapshot(replaced)

    assert [each.message.snapshot_reply.last_index for each in bob.take_sent()] == [500]
    assert positions(hear_part(bob, last_index=500, data=b"")) == [400]


def test_a_refused_snapshot_is_requested_again_from_offset_zero():
    bob, incoming = receiving()

    bob.refuse_snapshot(incoming)

    assert positions(hear_part(bob, offset=400)) == [0]


def install(bob, covered, sender="cat"):
    """Returns whether the state was replaced."""
    calls = []
    bob.install(received(sender), covered, lambda: calls.append(1))
    return calls == [1]


@pytest.mark.parametrize(("last_index", "goes_on"), [(399, True), (400, False), (401, False)])
def test_installing_a_snapshot_ends_all_transfers_except_those_of_newer_snapshots(last_index, goes_on):
    bob, incoming = receiving()
    install(bob, snapshot(last_index, 702))
    bob.take_sent()

    bob.part_written(incoming, pb.SnapshotChunk(data=PART))

    assert bool(bob.take_sent()) == goes_on


@pytest.mark.parametrize("last_index", [302, 303])
def test_a_snapshot_is_not_installed_over_what_was_committed_meanwhile(last_index):
    bob = DrivenCore()

    assert not install(bob, snapshot(last_index, last_index + 400))
    assert (bob.commit_index, bob.applied_index) == (303, 300)


@pytest.mark.parametrize(
    ("last_index", "last_term", "log", "members"),
    [
        (304, 704, {304: 704, 305: 704}, "ann bob cat dan eve"),
        (305, 704, {305: 704}, "bob zoe"),
        (304, 703, {304: 703}, "bob zoe"),
        (304, 705, {304: 705}, "bob zoe"),
        (400, 705, {400: 705}, "bob zoe"),
    ],
)
def test_entries_and_members_after_a_snapshot_stay_only_if_they_continue_it(
    last_index, last_term, log, members
):
    bob = DrivenCore()
    entries = (704, change("ADD", "dan")), (704, change("ADD", "eve"))
    bob.hear("cat", 705, append_entries=append(303, 703, *entries))

    assert install(bob, snapshot(last_index, last_term, "bob zoe"))

    assert (bob.log_terms(), list(bob.members)) == (log, members.split())
    assert (bob.commit_index, bob.applied_index) == (last_index, last_index)


@pytest.mark.parametrize(("generation", "expected"), [(1, 2), (3, 3)])
def test_a_snapshot_never_lowers_the_generation(generation, expected):
    bob = DrivenCore(generation=2)

    install(bob, snapshot(400, 703, generation=generation))

    assert bob.generation == expected


@pytest.mark.parametrize(("sender", "is_told"), [("cat", True), ("ann", False), ("dan", False)])
def test_an_installed_snapshot_is_confirmed_only_to_a_sender_that_still_leads(sender, is_told):
    bob = DrivenCore().follow("cat")

    install(bob, snapshot(401, 703), sender)

    reply = pb.RaftMessage(term=703, append_reply=pb.AppendReply(success=True, next_index=402))
    assert bob.take_sent() == ([("cat", reply, True)] if is_told else [])


@pytest.mark.parametrize(("snapshot_bytes", "is_due"), [(6, True), (7, False)])
def test_only_entries_after_an_installed_snapshot_count_towards_the_next_snapshot(snapshot_bytes, is_due):
    bob = DrivenCore()
    bob.configure(RaftSettings(snapshot_bytes=snapshot_bytes))
    install(bob, snapshot(400, 703))

    bob.hear("cat", append_entries=append(400, 703, 703, commit_index=401))
    bob.run()

    assert bob.snapshot_is_due(0) == is_due


def test_proposals_that_an_installed_snapshot_covers_get_an_unknown_outcome():
    bob = DrivenCore().lead()
    told = bob.propose(WRITE, WRITE, WRITE)

    install(bob, snapshot(306, 704))

    assert [each.outcome for each in told] == [Outcome.UNKNOWN, Outcome.UNKNOWN, None]
