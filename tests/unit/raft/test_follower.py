"""What a follower does with a leader's entries, and how committed entries are applied."""

import pytest

from swarmlet.api import pb
from swarmlet.api.features import VersionTooOld
from swarmlet.raft.directory import LogDiverged
from swarmlet.raft.state import DATA, NOOP, checksum
from tests.unit.raft.driven_core import WRITE, DrivenCore, append, change

OTHER = DATA + b"other"


@pytest.mark.parametrize(
    ("message", "terms", "next_index"),
    [
        (append(303, 705), [701, 703, 705], 304),
        (append(303, 705, 705, 706), [701, 703, 705, 705, 706], 306),
        (append(302, 703), [701, 703, 705], 303),
        (append(301, 701, 703), [701, 703, 705], 303),
        (append(301, 701, 703, 705, 706), [701, 703, 705, 706], 305),
        (append(302, 703, 706), [701, 703, 706], 304),
        (append(302, 703, 704), [701, 703, 704], 304),
        (append(301, 701, 702), [701, 702], 303),
        (append(301, 701, 705, 705), [701, 705, 705], 304),
        (append(301, 701, 703, 703), [701, 703, 703], 304),
        (append(300, 700, 701, 706), [701, 706], 303),
        (append(297, 699), [701, 703, 705], 298),
        (append(297, 699, 699, 700, 700, 701, 703, 705, 706), [701, 703, 705, 706], 305),
    ],
)
def test_entries_are_appended_and_the_log_is_truncated_only_at_a_conflict(message, terms, next_index):
    bob = DrivenCore(terms=(701, 703, 705), commit=301)

    reply = bob.answer("ann", 706, append_entries=message)

    assert reply.append_reply == pb.AppendReply(success=True, next_index=next_index, applied_index=300)
    assert list(bob.log_terms().values()) == [700, *terms]


def test_a_delayed_duplicate_append_does_not_truncate_later_entries():
    bob = DrivenCore(terms=(701, 702, 703, 703), commit=300)

    bob.hear("ann", append_entries=append(300, 700, 701, 702, 703))

    assert bob.last_index == 304


@pytest.mark.parametrize(
    ("message", "commit_index"),
    [
        (append(303, 703, commit_index=302), 302),
        (append(302, 702, commit_index=303), 302),
        (append(303, 703, 703, 703, commit_index=400), 305),
        (append(303, 703, commit_index=300), 301),
        (append(300, 700, commit_index=303), 301),
    ],
)
def test_the_commit_index_covers_only_matched_entries_and_never_decreases(message, commit_index):
    bob = DrivenCore(commit=301)

    bob.hear("ann", append_entries=message)

    assert bob.commit_index == commit_index


@pytest.mark.parametrize(
    ("commit", "prev_index", "prev_term", "next_index"),
    [
        (300, 308, 705, 308),
        (300, 400, 705, 308),
        (300, 307, 705, 303),
        (300, 306, 702, 303),
        (300, 303, 705, 303),
        (300, 302, 705, 301),
        (303, 307, 705, 304),
        (304, 307, 705, 305),
        (306, 307, 705, 307),
    ],
)
def test_a_rejection_skips_the_conflicting_term_but_nothing_committed(
    commit, prev_index, prev_term, next_index
):
    bob = DrivenCore(terms=(701, 701, 703, 703, 703, 703, 703), commit=commit)

    reply = bob.answer(
        "ann", 705, append_entries=append(prev_index, prev_term, 705, commit_index=500, round=7)
    )

    assert reply.append_reply == pb.AppendReply(reset=True, next_index=next_index, round=7)
    assert (bob.last_index, bob.commit_index) == (307, commit)


def test_a_new_manager_asks_for_all_but_the_first_entry():
    reply = DrivenCore(members="").answer("ann", 703, append_entries=append(303, 703))

    assert reply.append_reply == pb.AppendReply(reset=True, next_index=2)


@pytest.mark.parametrize(
    ("prev_index", "members"),
    [(303, "ann bob cat"), (304, "ann bob cat dan"), (305, "ann bob cat dan"), (306, "ann bob cat dan eve")],
)
def test_truncating_the_log_reverts_its_membership_changes(prev_index, members):
    bob = DrivenCore()
    entries = (703, change("ADD", "dan")), 703, (703, change("ADD", "eve")), 703
    bob.hear("ann", append_entries=append(303, 703, *entries))

    bob.hear("cat", 704, append_entries=append(prev_index, 703, 704))

    assert list(bob.members) == members.split()


@pytest.mark.parametrize(
    "content", [{"append_entries": append(302, 702, 702)}, {"snapshot_chunk": {"last_index": 400}}]
)
def test_a_message_of_a_former_leader_is_rejected_with_the_current_term(content):
    bob = DrivenCore(commit=301)

    reply = bob.answer("ann", 702, **content)

    assert reply == pb.RaftMessage(term=703, append_reply=pb.AppendReply(next_index=304))
    assert (bob.leader_id, bob.log_terms()[303]) == (None, 703)


def test_an_invalid_message_does_not_change_the_followers_state():
    bob = DrivenCore()

    assert bob.hear("ann", 704, append_entries=append(303, 703, 705)) == []
    assert (bob.term, bob.last_index) == (703, 303)


@pytest.mark.parametrize(
    ("content", "index"),
    [
        ({"append_entries": append(302, 703)}, 302),
        ({"append_entries": append(302, 701)}, 302),
        ({"append_entries": append(301, 702)}, 301),
        ({"append_entries": append(299, 701)}, 299),
        ({"append_entries": append(300, 700, 701, 704, 704)}, 302),
        ({"append_entries": append(301, 701, prev_checksum=0)}, 301),
        ({"append_entries": append(303, 703, prev_checksum=0xFFFFFFFF)}, 303),
        ({"append_entries": append(302, 702, (703, OTHER))}, 303),
        ({"snapshot_chunk": {"last_index": 302, "last_term": 704}}, 302),
    ],
)
def test_a_leader_that_contradicts_committed_entries_or_its_own_term_is_not_followed(content, index):
    bob = DrivenCore(commit=302)

    with pytest.raises(LogDiverged, match=rf"the leader at ann:1 .* differ at entry {index},"):
        bob.hear("ann", 704, sender_address="ann:1", **content)

    assert (bob.term, bob.leader_id, bob.last_index, bob.sent) == (703, None, 303, [])


@pytest.mark.parametrize(
    "message",
    [
        append(299, 700),
        append(302, 702, prev_checksum=checksum(WRITE)),
        append(300, 700, prev_checksum=checksum(WRITE)),
        append(302, 702, prev_checksum=checksum(NOOP)),
    ],
    ids=["in the snapshot", "the same", "a placeholder here", "a placeholder there"],
)
def test_an_identical_or_incomparable_entry_does_not_contradict_the_log(message):
    assert DrivenCore().answer("ann", append_entries=message).append_reply.success


def test_a_contradiction_from_a_newer_group_means_that_this_manager_was_superseded():
    bob = DrivenCore()

    assert bob.hear("ann", 704, append_entries=append(303, 704), generation=1) == []
    assert (bob.was_superseded, bob.term) == (True, 703)


@pytest.mark.parametrize(
    ("sizes", "applied"),
    [([1] * 256, 256), ([1] * 257, 256), ([16383, 1, 1], 2), ([16384, 1], 1), ([9000, 9000, 1], 2)],
)
def test_a_round_applies_at_most_256_entries_and_stops_after_16_kib(sizes, applied):
    bob = DrivenCore(terms=(), commit=300)
    entries = [(700, DATA.ljust(size)) for size in sizes]
    bob.hear("ann", append_entries=append(300, 700, *entries, commit_index=999))

    bob.run()
    assert (len(bob.machine.operations), bob.has_backlog) == (applied, applied < len(sizes))

    bob.run()
    assert (len(bob.machine.operations), bob.has_backlog) == (len(sizes), False)


def test_the_state_machine_gets_only_committed_writes_with_their_index():
    bob, applied = DrivenCore(commit=300), []
    bob.machine.apply = lambda *entry: applied.append(entry)
    entries = (703, NOOP), (703, change("ADD", "dan")), (703, OTHER), 703
    bob.hear("ann", append_entries=append(303, 703, *entries, commit_index=306))

    bob.run()

    assert applied == [(301, b"write"), (302, b"write"), (303, b"write"), (306, b"other")]


def test_an_entry_for_a_newer_version_stops_the_manager_and_is_not_skipped():
    def apply(index, data):
        raise VersionTooOld("upgrade")

    bob = DrivenCore()
    bob.machine.apply = apply

    with pytest.raises(VersionTooOld):
        bob.run()

    assert bob.applied_index == 300
