"""What a leader accepts, sends and commits, and whom it counts as answering."""

from collections import deque

import pytest

from swarmlet.api import pb
from swarmlet.raft.state import DATA, FOLLOWER, LEADER, Outcome, checksum
from tests.unit.raft.driven_core import FIVE, WRITE, DrivenCore, append, change, member

MIB = 1 << 20


@pytest.fixture
def bob():
    return DrivenCore().lead()


def batches(sent, peer="ann"):
    """Returns the index before the entries of each message to the peer, and their number."""
    appends = [each.message.append_entries for each in sent if each.peer == peer]
    return [(each.prev_index, len(each.entries)) for each in appends]


@pytest.mark.parametrize("role", [DrivenCore.follow, DrivenCore.stand])
def test_only_a_leader_accepts_proposals(role):
    bob = role(DrivenCore())

    told = bob.propose(WRITE, change("ADD", "dan"))

    assert [each.outcome for each in told] == [Outcome.NOT_LEADER, Outcome.NOT_LEADER]
    assert bob.last_index == 303


def test_a_round_takes_at_most_4096_proposals(bob):
    proposals = deque([(WRITE, print)] * 4097)

    bob.take_proposals(proposals)

    assert (len(proposals), bob.last_index) == (1, 4400)


@pytest.mark.parametrize(
    ("action", "name", "outcome"),
    [
        ("REMOVE", "bob", Outcome.REFUSED),
        ("REMOVE", "ann", None),
        ("REMOVE", "cat", None),
        ("ADD", "bob", None),
        ("UPDATE", "bob", None),
    ],
)
def test_a_leader_accepts_any_membership_change_except_its_own_removal(bob, action, name, outcome):
    [told] = bob.propose(change(action, name))

    assert (told.outcome, bob.last_index) == (outcome, 304 if outcome else 305)


def test_an_uncommitted_membership_change_blocks_the_next_one_but_no_write(bob):
    told = bob.propose(change("REMOVE", "cat"), change("ADD", "dan"), WRITE)
    assert [each.outcome for each in told] == [None, Outcome.REFUSED, None]

    bob.hear_confirmation("ann", 305)
    bob.run()
    bob.propose(change("ADD", "dan"))

    assert list(bob.members) == ["ann", "bob", "dan"]


def test_entries_are_sent_at_once_and_before_the_leaders_own_sync(bob):
    bob.propose(WRITE)
    bob.run()
    bob.propose(DATA + b"1", DATA + b"2")
    assert bob.has_backlog

    sent = bob.run()

    entries = (704, DATA + b"1"), (704, DATA + b"2")
    expected = append(305, 704, *entries, commit_index=304, prev_checksum=checksum(WRITE), round=4)
    message = pb.RaftMessage(term=704, append_entries=expected, sender_address="bob:1")
    assert sent == [("ann", message, False), ("cat", message, False)]
    assert not bob.has_backlog


@pytest.mark.parametrize(("seconds", "heartbeats"), [(0.099, []), (0.1, [(304, 0)]), (0.2, [(304, 0)])])
def test_a_heartbeat_is_sent_every_tenth_of_a_second(bob, seconds, heartbeats):
    assert batches(bob.run(after_seconds=seconds)) == heartbeats
    assert bob.run() == []


def test_sending_entries_does_not_postpone_the_next_heartbeat(bob):
    bob.propose(WRITE)

    bob.run(after_seconds=0.05)

    assert bob.deadline() == 1.1


def test_only_followers_that_are_connected_are_sent_entries(bob):
    bob.peer_disconnected("ann")
    bob.peer_connected("zoe")
    bob.hear("zoe", request_vote={"pre_vote": True}, sender_address="zoe:1")

    assert [each.peer for each in bob.run(after_seconds=0.1)] == ["cat"]


def test_a_former_leader_sends_no_heartbeats(bob):
    assert bob.step_down().run(after_seconds=0.25) == []


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([1] * 1025, [(304, 1024), (1328, 1)]),
        ([MIB - 1, 1, 1], [(304, 2), (306, 1)]),
        ([MIB, 1], [(304, 1), (305, 1)]),
        ([MIB + 1, 1, 1], [(304, 1), (305, 2)]),
    ],
)
def test_a_message_has_at_most_1024_entries_and_one_mib_or_a_single_entry(bob, sizes, expected):
    bob.propose(*(DATA.ljust(size) for size in sizes))

    assert batches(bob.run()) == expected


@pytest.mark.parametrize(
    ("size", "is_full"), [(16 * MIB - 33, False), (16 * MIB - 32, True), (16 * MIB, True)]
)
def test_a_follower_with_16_mib_unconfirmed_gets_only_heartbeats(bob, size, is_full):
    bob.propose(bytes(size), WRITE)

    assert batches(bob.run()) == ([(304, 1)] if is_full else [(304, 1), (305, 1)])
    assert batches(bob.run(after_seconds=0.1)) == ([(305, 0)] if is_full else [(306, 0)])


def test_entries_are_in_flight_until_they_are_confirmed_or_rejected():
    bob = DrivenCore(FIVE).lead()
    bob.propose(bytes(16 * MIB), WRITE)
    bob.run()

    bob.hear_confirmation("ann", 304)
    bob.hear_confirmation("cat", 305)
    bob.hear_rejection("dan", 305)
    sent = bob.run()

    assert [batches(sent, peer) for peer in ("ann", "cat", "dan")] == [[(305, 0)], [(305, 1)], [(304, 1)]]


@pytest.mark.parametrize(
    ("reply", "match_index", "resent"),
    [
        ({"success": True, "next_index": 309}, 308, []),
        ({"success": True, "next_index": 308}, 307, []),
        ({"success": True, "next_index": 310}, 305, []),
        ({"success": True, "next_index": 303}, 305, []),
        ({"reset": True, "next_index": 308}, 305, [(307, 1)]),
        ({"reset": True, "next_index": 306}, 305, [(305, 3)]),
        ({"reset": True, "next_index": 400}, 305, [(308, 0)]),
        ({"reset": True, "next_index": 305}, 304, [(304, 4)]),
        ({"reset": True, "next_index": 302}, 301, [(301, 7)]),
        ({"next_index": 302}, 305, []),
    ],
)
def test_a_reply_moves_a_followers_progress_and_only_a_rejection_moves_it_back(
    bob, reply, match_index, resent
):
    bob.propose(*[WRITE] * 4)
    bob.run()
    bob.hear_confirmation("ann", 305)

    bob.hear("ann", append_reply=reply)

    assert (bob.match_index["ann"], batches(bob.run())) == (match_index, resent)


@pytest.mark.parametrize(("confirmed", "expected"), [(305, [(305, 2)]), (306, [(306, 1)]), (307, [])])
def test_a_confirmation_immediately_triggers_sending_the_following_entries(bob, confirmed, expected):
    bob.propose(bytes(16 * MIB), WRITE, WRITE)
    bob.run()

    bob.hear_confirmation("ann", confirmed)

    assert batches(bob.run()) == expected


@pytest.mark.parametrize(
    ("confirmations", "commit_index"),
    [
        ([("ann", 306, 704)], 304),
        ([("ann", 306, 704), ("eve", 305, 704)], 305),
        ([("ann", 306, 704), ("eve", 306, 704)], 306),
        ([("ann", 306, 704), ("eve", 306, 703)], 304),
        ([("ann", 306, 704), ("zoe", 306, 704)], 304),
    ],
)
def test_an_entry_is_committed_when_a_majority_has_confirmed_it_in_this_term(confirmations, commit_index):
    bob = DrivenCore(FIVE).lead()
    told = bob.propose(WRITE, WRITE)

    for confirmation in confirmations:
        bob.hear_confirmation(*confirmation)
    bob.run()

    assert bob.commit_index == commit_index
    assert [each.result for each in told if each.acknowledged] == [4, 5][: commit_index - 304]


def test_entries_of_earlier_terms_are_committed_only_with_one_of_the_leaders_term():
    bob = DrivenCore(commit=301).win()

    bob.hear_confirmation("ann", 303)
    bob.run()
    assert bob.commit_index == 301

    bob.hear_confirmation("ann", 304)
    bob.run()
    assert bob.commit_index == 304


def test_an_entry_stays_committed_when_a_follower_loses_it(bob):
    bob.propose(WRITE)
    bob.hear_confirmation("ann", 305)
    bob.run()

    bob.hear_rejection("ann", 305)
    bob.run()

    assert bob.commit_index == 305


def test_a_former_leader_counts_no_confirmation(bob):
    bob.propose(WRITE)
    bob.step_down()

    bob.hear_confirmation("ann", 305, round=2)
    bob.hear("ann", snapshot_reply={"round": 2})

    assert (bob.match_index["ann"], bob.confirmed_round()) == (304, 0)


@pytest.mark.parametrize(("seconds", "is_told"), [(0.0009, False), (0.0011, True)])
def test_a_commit_is_announced_within_5_ms_even_if_more_commits_follow(bob, seconds, is_told):
    bob.propose(WRITE, WRITE)
    bob.hear_confirmation("ann", 305)
    bob.run()
    bob.hear_confirmation("ann", 306)
    bob.run(after_seconds=0.004)

    assert bool(bob.run(after_seconds=seconds)) == is_told


@pytest.mark.parametrize(
    ("transfers", "silence", "state"),
    [(0, 1.0, LEADER), (0, 1.01, FOLLOWER), (1, 1.01, LEADER), (1, 6.0, LEADER), (1, 6.01, FOLLOWER)],
)
def test_a_leader_steps_down_after_the_longest_timeout_without_a_majority(bob, transfers, silence, state):
    bob.transfers = transfers

    bob.run(after_seconds=silence)

    assert (bob.state, bob.term) == (state, 704)
    assert bob.deadline() > bob.time


def test_one_slow_follower_of_two_sustains_the_leader_and_lengthens_its_timeout(bob):
    for _ in range(3):
        bob.run(after_seconds=0.4)
        bob.hear_confirmation("ann", 304)

    assert (bob.state, bob.election_seconds_min) == (LEADER, pytest.approx(0.9))


def test_a_read_waits_for_a_majority_to_answer_a_round_that_began_after_it():
    bob = DrivenCore(FIVE).lead()
    assert bob.begin_read() == (3, 304)
    assert [each.message.append_entries.round for each in bob.run()] == [3, 3, 3, 3]

    bob.hear_confirmation("ann", 304, round=3)
    assert bob.confirmed_round() == 0
    bob.hear_confirmation("eve", 304, round=3)
    assert bob.confirmed_round() == 3
    assert bob.begin_read() == (4, 304)


@pytest.mark.parametrize(("rounds", "confirmed"), [([1], 1), ([2, 1], 2), ([9], 2)])
def test_a_late_response_or_one_for_a_future_round_confirms_no_new_round(bob, rounds, confirmed):
    for round_ in rounds:
        bob.hear_confirmation("ann", 304, round=round_)

    assert bob.confirmed_round() == confirmed


def test_a_new_leadership_begins_without_confirmed_rounds(bob):
    bob.hear_confirmation("ann", 304, round=2)

    assert bob.step_down().win().confirmed_round() == 0


@pytest.mark.parametrize(
    ("silence", "answering"), [(0.5, "ann bob cat"), (1.0, "ann bob cat"), (1.01, "bob")]
)
def test_a_member_counts_as_answering_for_one_election_timeout(bob, silence, answering):
    bob.time += silence

    assert bob.answering() == set(answering.split())


@pytest.mark.parametrize(
    ("seconds", "ago", "answers"), [(9.9, 0, True), (10.0, 0, False), (11.0, 0, False), (11.0, 1.5, True)]
)
def test_a_member_whose_disk_hangs_does_not_count_as_answering(bob, seconds, ago, answers):
    bob.conditions.record_sync("ann", 1, seconds, bob.time - ago)

    assert ("ann" in bob.answering()) == answers


CONFIRMATION = {"term": 704, "generation": 1, "append_reply": {"success": True}}


@pytest.mark.parametrize(
    ("fields", "needs_no_round"),
    [
        (CONFIRMATION, True),
        (CONFIRMATION | {"term": 703}, False),
        (CONFIRMATION | {"term": 705}, False),
        (CONFIRMATION | {"generation": 0}, False),
        (CONFIRMATION | {"generation": 2}, False),
        (CONFIRMATION | {"append_reply": {"reset": True}}, False),
        (CONFIRMATION | {"append_reply": None, "vote_reply": {"granted": True}}, False),
    ],
)
def test_an_idle_leader_skips_a_round_only_for_a_confirmation_of_its_own_term(fields, needs_no_round):
    assert DrivenCore(generation=1).lead().is_response_only(pb.RaftMessage(**fields)) == needs_no_round


def commit_a_backlog(bob):
    bob.propose(DATA.ljust(20_000), WRITE)
    bob.hear_confirmation("ann", 306)
    bob.run()


@pytest.mark.parametrize(
    "event",
    [
        lambda bob: bob.propose(WRITE),
        lambda bob: bob.add_learner(member("dan")),
        commit_a_backlog,
        DrivenCore.step_down,
    ],
)
def test_a_confirmation_needs_a_round_unless_a_leader_is_idle(event):
    bob = DrivenCore(generation=1).lead()

    event(bob)

    assert not bob.is_response_only(pb.RaftMessage(**CONFIRMATION))


def test_a_learner_is_first_probed_for_the_last_log_entry(bob):
    bob.propose(WRITE)
    bob.peer_connected("dan")
    bob.add_learner(member("dan"))

    assert (batches(bob.run(), "dan"), bob.match_index["dan"]) == ([(305, 0)], 0)


@pytest.mark.parametrize(
    ("start", "confirmed", "is_current"),
    [(300, 304, True), (300, 104, True), (300, 103, False), (900, 703, False), (10, 1, True), (10, 0, False)],
)
def test_a_learner_is_current_once_it_has_confirmed_all_but_200_entries(start, confirmed, is_current):
    bob = DrivenCore(start=start, commit=start + 3).lead()
    assert not bob.learner_is_current("dan")
    bob.add_learner(member("dan"))

    bob.hear_confirmation("dan", confirmed)

    assert bob.learner_is_current("dan") == is_current


@pytest.mark.parametrize(
    ("event", "is_kept"),
    [
        (lambda bob: bob.add_learner(member("dan")), True),
        (lambda bob: bob.drop_learner("dan"), False),
        (lambda bob: (bob.propose(change("ADD", "dan")), bob.drop_learner("dan")), True),
    ],
    ids=["added again", "dropped", "dropped as a member"],
)
def test_a_learners_progress_is_kept_unless_the_learner_is_dropped(bob, event, is_kept):
    bob.add_learner(member("dan"))
    bob.hear_confirmation("dan", 304)

    event(bob)

    assert (bob.learner_is_current("dan"), "dan" in bob.peers) == (is_kept, is_kept)
