"""The messages that a manager handles during a disk sync, and the handover by a leader with a slow disk."""

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.raft.state import FOLLOWER, LEADER
from tests.unit.raft.driven_core import FIVE, WRITE, DrivenCore, append


def tick(bob, seconds=0.25):
    """Returns what it sends besides the notices of its sync."""
    bob.tick_during_sync(1, seconds)
    return [each for each in bob.take_sent() if not each.message.HasField("sync")]


def test_a_sync_notice_goes_to_all_peers_in_an_append_reply_without_a_term():
    bob = DrivenCore()

    bob.tick_during_sync(7, 0.25)

    notice = pb.RaftMessage(append_reply=pb.AppendReply(), sync=pb.SyncNotice(number=7, seconds=0.25))
    assert bob.take_sent() == [("ann", notice, False), ("cat", notice, False)]
    assert bob.conditions.sync_seconds("bob", bob.time) == 0.25


@pytest.mark.parametrize(
    ("ticks", "warnings"),
    [([(1, 0.49)], 0), ([(1, 0.5)], 1), ([(1, 0.6), (1, 0.7)], 1), ([(1, 0.6), (2, 0.6)], 2)],
)
def test_each_sync_of_half_a_second_is_logged_once(ticks, warnings):
    bob = DrivenCore()

    with capture_logs() as logs:
        for number, seconds in ticks:
            bob.tick_during_sync(number, seconds)

    assert [entry["may_repeat"] for entry in logs] == [True] * warnings


@pytest.mark.parametrize("kind", ["append_entries", "snapshot_chunk"])
@pytest.mark.parametrize("receive", [DrivenCore.receive, DrivenCore.receive_during_sync])
def test_a_follower_confirms_the_leaders_newest_round_but_no_entry(receive, kind):
    bob = DrivenCore().follow()
    bob.time = 0.75

    receive(bob, "ann", pb.RaftMessage(term=703, **{kind: {"round": 7}}))
    bob.take_sent()

    assert tick(bob) == [("ann", pb.RaftMessage(term=703, append_reply=pb.AppendReply(round=7)), False)]
    assert bob.deadline() == 1.5


def test_entries_that_arrive_during_a_sync_wait_for_the_next_round():
    bob = DrivenCore(commit=301).follow()

    message = pb.RaftMessage(term=703, append_entries=append(303, 703, 703, commit_index=304))
    bob.receive_during_sync("ann", message)

    assert (bob.last_index, bob.commit_index, bob.take_sent()) == (303, 301, [])


@pytest.mark.parametrize(
    ("sender", "term", "kind"),
    [
        ("ann", 702, "append_entries"),
        ("ann", 704, "append_entries"),
        ("zoe", 703, "append_entries"),
        ("ann", 703, "snapshot_reply"),
    ],
)
def test_only_messages_from_the_leader_of_this_term_and_group_are_handled_during_a_sync(sender, term, kind):
    bob = DrivenCore(generation=1)
    bob.time = 0.75

    bob.receive_during_sync(sender, pb.RaftMessage(term=term, **{kind: {"round": 7}}))

    assert (tick(bob), bob.deadline(), bob.term) == ([], 1.0, 703)


def test_a_manager_in_a_later_term_confirms_no_round_of_its_former_leader():
    assert tick(DrivenCore().follow().stand()) == []


def test_a_manager_without_a_log_sends_no_append_reply_during_a_sync():
    assert tick(DrivenCore(members="")) == []


@pytest.mark.parametrize(
    ("sender", "content", "heard"),
    [
        ("ann", {"snapshot_reply": {"round": 2}}, ["ann"]),
        ("zoe", {"snapshot_reply": {"round": 2}}, []),
        ("ann", {"request_vote": {"pre_vote": True}}, []),
        ("ann", {"vote_reply": {"granted": True}}, []),
    ],
)
def test_a_leader_handles_replies_from_a_snapshot_receiver_during_a_sync(sender, content, heard):
    bob = DrivenCore().lead()
    bob.time = 1.5

    bob.receive_during_sync(sender, pb.RaftMessage(term=704, **content))

    assert [peer for peer, time in bob.heard_at.items() if time == 1.5] == heard
    assert bob.confirmed_round() == (2 if heard else 0)


@pytest.mark.parametrize(
    ("role", "term", "kind", "may"),
    [
        (DrivenCore.lead, 704, "append_reply", True),
        (DrivenCore.lead, 703, "append_reply", False),
        (DrivenCore.lead, 705, "append_reply", False),
        (DrivenCore.lead, 704, "append_entries", False),
        (DrivenCore.stand, 704, "append_reply", False),
    ],
)
def test_only_a_reply_to_this_leader_may_be_received_during_a_sync(role, term, kind, may):
    assert role(DrivenCore()).is_reply_to_leader(pb.RaftMessage(term=term, **{kind: {"round": 1}})) == may


def test_a_leader_sends_heartbeats_during_a_sync_until_no_majority_answers():
    bob = DrivenCore().lead()
    assert [each.message.append_entries.round for each in tick(bob)] == [3, 3]

    bob.time += 1.25

    assert (tick(bob), bob.state) == ([], FOLLOWER)


def test_a_leader_that_has_lost_its_majority_names_no_successor():
    bob = DrivenCore().lead()
    bob.time += 1.25

    assert tick(bob, 6.0) == []


@pytest.mark.parametrize(
    ("seconds", "confirmed", "sync_of_cat", "successor"),
    [
        (0.99, (306, 305), 0, None),
        (1.0, (306, 305), 0, "ann"),
        (1.0, (305, 306), 0, "cat"),
        (2.0, (306, 305), 0.49, "ann"),
        (2.0, (306, 305), 0.5, None),
        (2.0, (306, 305), 0.6, None),
        (4.99, (306, 304), 0, None),
        (4.99, (306, 303), 0, None),
        (5.0, (306, 304), 0, "ann"),
        (6.0, (304, 304), 0, "ann"),
        (60.0, (306, 306), 15.0, None),
    ],
)
def test_a_leader_hands_over_if_a_majority_has_much_faster_disks(seconds, confirmed, sync_of_cat, successor):
    bob = DrivenCore().win()
    bob.hear_confirmation("ann", 304)
    bob.run()
    bob.propose(WRITE, WRITE)
    for peer, index in zip(("ann", "cat"), confirmed, strict=True):
        bob.hear_confirmation(peer, index)
    bob.conditions.record_sync("cat", 1, sync_of_cat, bob.time)

    sent = tick(bob, seconds)

    request = pb.RaftMessage(term=704, timeout_now=pb.TimeoutNow(), sender_address="bob:1")
    handovers = [each for each in sent if each.message.HasField("timeout_now")]
    assert handovers == ([(successor, request, False)] if successor else [])
    assert (bob.state, bob.term) == (FOLLOWER if successor else LEADER, 704)


@pytest.mark.parametrize(
    ("answering", "state"), [("ann cat", LEADER), ("ann cat dan", FOLLOWER), ("ann cat dan eve", FOLLOWER)]
)
def test_a_leader_hands_over_only_if_a_majority_answers_without_it(answering, state):
    bob = DrivenCore(FIVE).lead()
    bob.time += 1.25
    for peer in answering.split():
        bob.hear_confirmation(peer, 304)

    tick(bob, 6.0)

    assert bob.state == state
