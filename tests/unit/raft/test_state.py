"""A manager's Raft state: startup from disk, members and peers, election timeouts, and compaction."""

import runpy
import threading
from collections import deque
from dataclasses import replace

import pytest

from swarmlet.api import pb
from swarmlet.raft import state
from swarmlet.raft.snapshot import Snapshot, encoded
from swarmlet.raft.state import (
    FOLLOWER,
    MEMBERSHIP,
    NOOP,
    Inflights,
    SnapshotTransfer,
    checksum,
    fit_log_to_snapshot,
    members_after,
)
from swarmlet.raft.wal import JournalCorrupt
from tests.sim.harness.world.disks import Disk, DiskJournal
from tests.unit.raft.driven_node import (
    SETTINGS,
    built,
    confirms,
    confirms_no_entry,
    founded,
    leading,
    member,
    started,
)

Change = pb.MembershipChange
MIB = 1_048_576
LARGE = NOOP.ljust(MIB)


def adding(name):
    return MEMBERSHIP + Change(action=Change.ADD, member=member(name)).SerializeToString()


def compacted(*commands, uncommitted=0, generation=0, content=b"x"):
    """A snapshot of n1, n2 and n3 up to entry 300, and a log of term 3 from 299, with `commands` from 301."""
    entries = [(command, index, 3) for index, command in enumerate([adding("n8"), NOOP, *commands], 299)]
    snapshot = Snapshot(300, 3, [member("n1"), member("n2"), member("n3")], generation)
    return Disk(entries, 3, None, entries[-1][1] - uncommitted, b"".join(encoded(snapshot, [content])))


def replayed(core):
    while core.applied_index < core.commit_index:
        core.advance()
    return core


def candidacy(last_index):
    return pb.RequestVote(last_log_index=last_index, last_log_term=1)


# ---- the start


@pytest.mark.parametrize("version", ["0.3.16", "0.3.18"])
def test_another_version_of_pysyncobj_is_refused(monkeypatch, version):
    monkeypatch.setattr("pysyncobj.version.VERSION", version)

    with pytest.raises(ImportError, match=f"PySyncObj {version} found"):
        runpy.run_path(state.__file__)


def test_a_new_manager_is_an_idle_follower_without_a_thread():
    threads = set(threading.enumerate())

    with built(Disk()) as n2:
        assert (n2.core.state, n2.core.term, n2.core.generation) == (FOLLOWER, 0, 0)
        assert (n2.core.commit_index, n2.core.applied_index, n2.core.has_backlog) == (1, 1, False)
        assert n2.core.election_seconds_min == 0.75
        assert set(threading.enumerate()) <= threads


def test_a_single_manager_becomes_leader_immediately():
    with started(founded("n2")) as n2:
        assert n2.node.is_leader


@pytest.mark.parametrize(
    ("term", "commit", "expected"), [(7, 301, (7, 301, 0)), (1, 1, (3, 300, 0)), (3, 309, (3, 302, 7))]
)
def test_a_restarted_manager_resumes_from_its_snapshot_and_its_log(term, commit, expected):
    disk = replace(compacted(adding("n4"), NOOP, generation=2), term=term, commit=commit, vote="n3")

    with built(disk) as n2:
        assert (n2.node.term, n2.core.commit_index, n2.node.missing_entries) == expected
        assert (n2.core.voted_for, n2.core.generation, n2.machine.operations) == ("n3", 2, [b"x"])
        assert list(n2.core.members) == ["n1", "n2", "n3", "n4"]


@pytest.mark.parametrize(("compared", "noted"), [(301, 301), (302, 309)])
def test_the_leaders_commit_index_is_noted_only_if_the_whole_log_is_committed(compared, noted):
    with started(compacted(NOOP, NOOP, uncommitted=2)) as n2:
        n2.hear("n1", append_entries=pb.AppendEntries(prev_index=compared, prev_term=3, commit_index=309))

        assert (n2.core.commit_index, n2.files.journal.commit_index) == (compared, noted)


def test_entries_outside_of_the_log_are_absent():
    with built(compacted()) as n2:
        assert [index for index in range(295, 305) if n2.core._entry(index)] == [299, 300]


def journal_of(indices):
    return DiskJournal(Disk([(b"\x00", index, 1000 + index) for index in indices]))


@pytest.mark.parametrize(
    ("indices", "term", "is_kept"),
    [
        (range(2, 8), 1005, True),
        (range(2, 6), 1005, True),
        (range(5, 6), 1005, True),
        (range(2, 8), 1004, False),
        (range(2, 8), 1006, False),
        (range(2, 5), 1004, False),
        (range(2, 4), 1005, False),
        ([], 1005, False),
    ],
)
def test_a_log_is_kept_only_if_it_has_the_last_entry_of_the_snapshot(indices, term, is_kept):
    journal = journal_of(indices)

    fit_log_to_snapshot(journal, Snapshot(5, term, []))

    assert journal[:] == (journal_of(indices)[:] if is_kept else [(NOOP, 5, term)])


@pytest.mark.parametrize(
    ("first", "snapshot"), [(2, None), (3, None), (6, Snapshot(5, 1, [])), (7, Snapshot(5, 1, []))]
)
def test_a_log_with_a_gap_before_it_is_refused(first, snapshot):
    journal = DiskJournal(Disk([(NOOP, index, 1) for index in range(first, 10)]))

    with pytest.raises(JournalCorrupt, match=rf"begins at entry {first}\b"):
        fit_log_to_snapshot(journal, snapshot)


def test_a_checksum_covers_only_the_first_256_bytes_of_a_command():
    assert checksum(bytes(255) + b"a") != checksum(bytes(255) + b"b")
    assert checksum(bytes(256) + b"a") == checksum(bytes(256) + b"b")


# ---- members and peers


@pytest.mark.parametrize(
    ("action", "name", "expected"),
    [
        (Change.ADD, "n4", {"n1": "a", "n2": "b", "n3": "c", "n4": "new"}),
        (Change.UPDATE, "n2", {"n1": "a", "n2": "new", "n3": "c"}),
        (Change.REMOVE, "n2", {"n1": "a", "n3": "c"}),
        (Change.RESET, "n2", {"n2": "new"}),
    ],
)
def test_each_kind_of_membership_change_updates_the_members(action, name, expected):
    change = Change(action=action, member=member(name, "new"))

    assert members_after(change, {"n1": "a", "n2": "b", "n3": "c"}) == expected


def test_a_leader_outside_of_the_log_stays_a_peer_until_the_members_change():
    with started() as n2:
        n2.hear_leader("n9", NOOP, b"\x03" + adding("n5")[1:], sender_address="there")
        assert n2.core.peers == {"n1": "n1", "n3": "n3", "n9": "there"}

        n2.hear_leader("n9", adding("n4"))
        assert n2.core.peers == {"n1": "n1", "n3": "n3", "n4": "n4"}


@pytest.mark.parametrize(("stated", "used"), [("", "n1"), ("elsewhere", "elsewhere"), ("there", "there")])
def test_a_member_is_answered_at_the_address_that_it_states(stated, used):
    with started() as n2:
        n2.hear_leader("n1", sender_address=stated)

        assert n2.core.peers["n1"] == used


def test_only_the_last_eight_non_members_are_kept_as_peers():
    with started() as n2:
        for name in [*"abcdefghi", "n1"]:
            n2.hear(name, request_vote=candidacy(0), sender_address=name)

        assert sorted(n2.core.peers) == [*"bcdefghi", "n1", "n3"]


@pytest.mark.parametrize(("address", "stated"), [("", "n2"), ("moved", "moved")])
def test_messages_carry_the_senders_current_address(address, stated):
    with started(address=address) as n2:
        n2.wait(1.5)

        assert [(peer, message.sender_address) for peer, message in n2.sent] == [
            ("n1", stated),
            ("n3", stated),
        ]


@pytest.mark.parametrize(
    ("sender", "generation", "leader"), [("n9", 1, None), ("n9", 2, "n9"), ("n9", 3, "n9"), ("n1", 1, "n1")]
)
def test_only_non_members_of_an_older_generation_are_ignored(sender, generation, leader):
    with started(compacted(generation=2)) as n2:
        n2.hear_leader(sender, generation=generation)

        assert n2.core.leader_id == leader


@pytest.mark.parametrize(
    ("members", "needed"),
    [("n1 n2", "n1"), ("n1 n2 n3", "n3"), ("n1 n2 n3 n4", "n3 n1"), ("n1 n2 n3 n4 n5 n6 n7", "n1 n3 n4")],
)
def test_elections_and_commits_need_a_majority_of_the_members(members, needed):
    *others, last = needed.split()
    with started(founded(members)) as n2:
        n2.answers = dict.fromkeys(others, confirms)
        n2.wait(1.5)
        assert n2.node.leader is None

        n2.answers[last] = confirms_no_entry
        n2.wait(1.5)
        assert (n2.node.leader, n2.node.is_leader) == (member("n2"), False)

        n2.answers[last] = confirms
        n2.wait(0.25)
        assert n2.node.is_leader


def test_a_new_member_is_counted_with_what_it_has_confirmed_as_a_learner():
    with leading() as n2:
        n2.answers["n4"] = confirms
        n2.core.add_learner(member("n4"))
        n2.node.on_connected("n4")
        n2.wait()

        n2.core.take_proposals(deque([(adding("n4"), lambda *_: None)]))

        assert n2.core.match_index["n4"] == 5


def test_a_new_member_that_was_no_learner_has_confirmed_nothing():
    with leading() as n2:
        n2.core.take_proposals(deque((command, lambda *_: None) for command in (NOOP, adding("n4"))))

        assert (n2.core.match_index["n4"], n2.core.next_index["n4"]) == (0, 8)


@pytest.mark.parametrize(("confirmed", "previous"), [(5, 5), (0, 7)])
def test_a_reconnected_follower_is_immediately_sent_its_unconfirmed_entries(confirmed, previous):
    with leading() as n2:
        del n2.answers["n1"]
        n2.core.match_index["n1"] = confirmed
        for data in (b"6", b"7"):
            n2.call(n2.node.propose(data))
        n2.sent.clear()

        n2.node.on_connected("n1")
        n2.wait()

        assert [append.prev_index for append in n2.take("append_entries")] == [previous]


@pytest.mark.parametrize(("confirmed", "left"), [(4, 30), (5, 20), (6, 20), (7, 0), (8, 0)])
def test_bytes_are_in_flight_until_their_last_entry_is_confirmed(confirmed, left):
    flight = Inflights()
    flight.sent(5, 10)
    flight.sent(7, 20)

    flight.confirmed(confirmed)

    assert flight.bytes == left


# ---- terms


def test_a_leader_that_steps_down_keeps_its_vote():
    with leading() as n2:
        n2.answers = {}

        n2.wait(2.0)

        assert (n2.node.is_leader, n2.core.term, n2.core.voted_for) == (False, 2, "n2")


def test_a_manager_re_elected_within_a_heartbeat_is_leader_immediately():
    with leading() as n2:
        n2.hear_leader("n1", term=3)

        n2.hear("n1", timeout_now=pb.TimeoutNow())

        assert (n2.node.is_leader, n2.node.term) == (True, 4)


def test_a_manager_that_has_asked_for_no_votes_ignores_a_removal_notice():
    with started() as n2:
        n2.hear("n1", removed=pb.Removed())
        n2.hear("n1", term=2, request_vote=candidacy(0))
        n2.hear("n1", removed=pb.Removed())

        assert not n2.running.done()


@pytest.mark.parametrize(("last_index", "seconds"), [(4, 1.5), (3, 0.875)], ids=["granted", "refused"])
def test_the_election_timer_restarts_when_a_vote_is_on_disk(last_index, seconds):
    with started() as n2:
        n2.wait(0.5)
        n2.sync_seconds = 0.125

        n2.hear("n1", term=2, request_vote=candidacy(last_index))
        n2.wait(0.125)

        assert n2.core.election_deadline - n2.loop.time() == seconds


# ---- the election timeout


@pytest.mark.parametrize(
    ("configured", "terms", "seconds"),
    [
        (0.75, 2, 0.75),
        (0.75, 3, 1.5),
        (0.75, 5, 5.0),
        (0.125, 5, 1.0),
        (1 / 1024, 12, 1.0),
        (1 / 1024, 13, 1.0),
        (8.0, 5, 8.0),
    ],
)
def test_the_timeout_doubles_from_the_third_term_without_a_commit_within_limits(configured, terms, seconds):
    settings = replace(SETTINGS, election_seconds_min=configured, election_seconds_max=1.5 * configured)

    with built(replace(compacted(), term=3 + terms), settings) as n2:
        assert (n2.core.election_seconds_min, n2.core.election_seconds_max) == (seconds, 1.5 * seconds)
        assert n2.core.election_deadline - n2.loop.time() == pytest.approx(1.5 * seconds)


@pytest.mark.parametrize(
    ("members", "seconds"),
    [("n1", 1.0), ("n1 n2", 1.0), ("n1 n2 n3", 1.25), ("n1 n2 n3 n4", 1.25), ("n1 n2 n3 n4 n5 n6 n7", 1.75)],
)
def test_two_typical_sync_times_are_added_to_the_timeout_only_during_an_election(members, seconds):
    with started(founded(members)) as n2:
        for number, name in enumerate(reversed(members.split()), 1):
            n2.hear(name, sync=pb.SyncNotice(number=1, seconds=number / 8))
        assert n2.core.election_seconds_min == seconds

        n2.hear_leader("n1")
        assert n2.core.election_seconds_min == 0.75


def test_repeated_stalls_raise_the_timeout_to_three_times_their_length():
    with started() as n2:
        for _ in range(4):
            n2.hear_leader("n1")
            n2.wait(1.375)

        assert n2.core.election_seconds_min == 3.375


def test_a_follower_waits_three_seconds_for_a_leader_that_passes_on_bulk_data():
    with started() as n2:
        n2.hear_leader("n1", is_transferring=True)

        assert n2.core.election_seconds_min == 3.0


# ---- compaction


@pytest.mark.parametrize(
    ("commands", "uncommitted", "snapshot_bytes", "is_due"),
    [
        ([NOOP] * 9_999, 0, 1000 * MIB, False),
        ([NOOP] * 10_000, 0, 1000 * MIB, True),
        ([NOOP] * 10_001, 0, 1000 * MIB, True),
        ([NOOP] * 1_000, 1, 0, False),
        ([NOOP] * 1_000, 0, 4_000, True),
        ([NOOP] * 1_000, 0, 4_001, False),
        ([NOOP] * 1_001, 0, 4_000, True),
        ([LARGE] * 31 + [LARGE[:-1]], 0, 0, False),
        ([LARGE] * 32, 31, 1000 * MIB, True),
        ([LARGE] * 33, 0, 1000 * MIB, True),
        ([LARGE] * 32, 32, 0, False),
    ],
)
def test_a_snapshot_is_due_when_the_log_is_long_or_large_or_the_state_small(
    commands, uncommitted, snapshot_bytes, is_due
):
    with built(compacted(*commands, uncommitted=uncommitted)) as n2:
        assert replayed(n2.core).snapshot_is_due(snapshot_bytes) == is_due


def test_the_size_of_the_log_is_counted_anew_from_the_beginning_of_a_snapshot():
    with started(compacted(*[NOOP] * 999)) as n2:
        n2.core.begin_snapshot()

        n2.hear_leader("n1", NOOP.ljust(10), commit=1300)

        assert [n2.core.snapshot_is_due(size) for size in (40, 41)] == [True, False]


@pytest.mark.parametrize(
    ("commands", "uncommitted", "last_index", "members"),
    [
        ([adding("n4"), adding("n5")], 0, 302, 5),
        ([adding("n4"), adding("n5"), NOOP], 0, 303, 5),
        ([adding("n4"), adding("n5"), adding("n6")], 1, 302, 5),
        ([adding("n4"), NOOP, adding("n5")], 1, 302, 4),
    ],
)
def test_a_snapshot_has_the_members_of_its_last_entry(commands, uncommitted, last_index, members):
    with built(compacted(*commands, uncommitted=uncommitted, generation=2)) as n2:
        core = replayed(n2.core)
        newest = core.members

        covered, _ = core.begin_snapshot()
        core.finish_snapshot(covered.last_index)

        assert covered == Snapshot(last_index, 3, [member(f"n{i + 1}") for i in range(members)], 2)
        assert core.begin_snapshot()[0] == covered
        assert core.members == newest


def test_finishing_a_superseded_snapshot_changes_nothing():
    with built(compacted(*[NOOP] * 1_001)) as n2:
        replayed(n2.core).finish_snapshot(1_301)

        n2.core.finish_snapshot(301)

        assert not n2.core.snapshot_is_due(0)


@pytest.mark.parametrize(
    ("commands", "in_transfer", "first"),
    [
        ([NOOP] * 9, [], 299),
        ([NOOP] * 1_000, [], 800),
        ([NOOP] * 3 + [LARGE] * 8 + [LARGE * 2], [], 304),
        ([LARGE * 3] * 5, [], 303),
        ([NOOP] * 1_000, [900], 800),
        ([NOOP] * 1_000, [500, 400], 400),
        ([NOOP] * 50_100, [300], 400),
    ],
)
def test_the_log_keeps_a_bounded_tail_for_slow_followers_and_for_transfers(commands, in_transfer, first):
    with built(compacted(*commands)) as n2:
        n2.core._transfers = {f"n{index}": SnapshotTransfer(index, 3) for index in in_transfer}

        n2.core.finish_snapshot(n2.core.last_index)

        assert n2.files.journal[0][1] == first


def test_a_snapshot_is_sent_from_its_beginning_in_parts_of_256_kib():
    with leading(compacted(content=bytes(300_000))) as n2:
        n2.hear("n1", append_reply=pb.AppendReply(reset=True, next_index=2))

        parts = [(chunk.offset, len(chunk.data)) for chunk in n2.take("snapshot_chunk") if chunk.data]
        assert parts == [(0, 262_144)]
