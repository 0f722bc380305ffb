"""Validation of incoming Raft messages, on both sides of each limit."""

import pytest

from swarmlet.api import pb
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.validation import message_error, snapshot_error

LARGEST = 4_611_686_018_427_387_903
LONGEST = "x" * 256
GOOD = {"node_id": "a", "address": "a:1"}
IMPOSSIBLE_END = "its snapshot ends at an impossible index or term"
TOO_LARGE = "its snapshot is larger than 4294967296 bytes"


def error_of(term=1005, **fields):
    return message_error(pb.RaftMessage(term=term, **fields), 1001)


def change(**fields):
    return b"\x02" + pb.MembershipChange(**{"member": GOOD, **fields}).SerializeToString()


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"term": 0}, None),
        ({"term": 4_294_968_297}, None),
        ({"term": 4_294_968_298}, "term 4294968298 is too far ahead of 1001"),
        ({"sender_address": LONGEST}, None),
        ({"sender_address": LONGEST + "x"}, "its address is too long"),
    ],
)
def test_a_term_too_far_ahead_or_an_overlong_sender_address_is_refused(fields, error):
    assert error_of(timeout_now={}, **fields) == error


def test_a_message_of_an_unknown_type_is_refused():
    assert error_of() == "this version does not know its type"


@pytest.mark.parametrize(
    ("reset", "next_index", "is_refused"),
    [(True, 0, True), (True, 1, True), (True, 2, False), (True, 3, False), (False, 0, False)],
)
def test_a_follower_cannot_ask_for_the_first_entry(reset, next_index, is_refused):
    error = error_of(append_reply={"reset": reset, "next_index": next_index})

    assert error == ("it asks for the beginning of the log" if is_refused else None)


@pytest.mark.parametrize(
    ("chunk", "error"),
    [
        ({"last_index": 9, "last_term": 1004, "offset": 70, "data": b"x" * 70}, None),
        ({"last_index": LARGEST, "last_term": 1005}, None),
        ({"last_index": LARGEST + 1}, IMPOSSIBLE_END),
        ({"last_term": 1006}, IMPOSSIBLE_END),
        ({"offset": 4_294_967_293, "data": b"123"}, None),
        ({"offset": 4_294_967_294, "data": b"123"}, TOO_LARGE),
    ],
)
def test_a_chunk_with_an_impossible_index_or_term_or_beyond_4_gibibytes_is_refused(chunk, error):
    assert error_of(snapshot_chunk=chunk) == error


@pytest.mark.parametrize(
    ("leader", "is_valid"),
    [
        (None, True),
        (GOOD, True),
        ({"node_id": LONGEST, "address": LONGEST}, True),
        ({"node_id": LONGEST + "x"}, False),
        ({"address": LONGEST + "x"}, False),
    ],
)
def test_a_vote_reply_with_an_overlong_leader_id_or_address_is_refused(leader, is_valid):
    error = error_of(vote_reply={"leader": leader})

    assert error == (None if is_valid else "the leader that it names is invalid")


@pytest.mark.parametrize(
    ("previous", "entries", "error"),
    [
        ((999, 1005), [], None),
        ((999, 1003), [(1000, 1003), (1001, 1004), (1002, 1004)], None),
        ((LARGEST - 1, 1), [(LARGEST, 1005)], None),
        ((LARGEST, 1), [(LARGEST + 1, 1)], "its entries have impossible indices"),
        ((999, 1), [(999, 1)], "entry 999 follows entry 999"),
        ((999, 1), [(1000, 1), (1002, 1)], "entry 1002 follows entry 1000"),
        ((999, 3), [(1000, 2)], "entry 1000 has term 2, the one before it 3"),
        ((999, 1), [(1000, 3), (1001, 2)], "entry 1001 has term 2, the one before it 3"),
        ((999, 1006), [], "its last entry has term 1006, the message 1005"),
        ((999, 1), [(1000, 1006)], "its last entry has term 1006, the message 1005"),
    ],
)
def test_entries_with_inconsistent_indexes_or_terms_are_refused(previous, entries, error):
    append = {
        "prev_index": previous[0],
        "prev_term": previous[1],
        "entries": [{"index": index, "term": term, "command": b"\x01"} for index, term in entries],
    }

    assert error_of(append_entries=append) == error


@pytest.mark.parametrize(
    ("command", "is_valid"),
    [
        (b"\x00\xff", True),
        (b"\x03\xff", True),
        (b"", False),
        (b"\x02", False),
        (b"\x02\xff", False),
        (change(), True),
        (change(action=3, generation=LARGEST), True),
        (change(action=4), False),
        (change(generation=LARGEST + 1), False),
        (change(member={"address": "a:1"}), False),
    ],
)
def test_an_entry_with_an_empty_or_malformed_command_is_refused(command, is_valid):
    error = error_of(append_entries={"entries": [{"index": 1, "command": command}]})

    assert error == (None if is_valid else "entry 1 has an invalid command")


@pytest.mark.parametrize(
    ("end", "members", "generation", "error"),
    [
        ((42, 7), [GOOD], 0, None),
        ((42, 7), [GOOD], LARGEST, None),
        ((42, 7), [GOOD], LARGEST + 1, "the generation of its group is invalid"),
        ((41, 7), [GOOD], 0, "it ends at entry 41, but 42 was announced"),
        ((42, 8), [GOOD], 0, "it ends at entry 42, but 42 was announced"),
        ((42, 7), [], 0, "its list of members is invalid"),
        ((42, 7), [GOOD, {"address": "b:1"}], 0, "its list of members is invalid"),
    ],
)
def test_a_snapshot_with_a_wrong_end_generation_or_member_list_is_refused(end, members, generation, error):
    snapshot = Snapshot(*end, [pb.RaftMember(**member) for member in members], generation)

    assert snapshot_error(snapshot, 42, 7) == error
