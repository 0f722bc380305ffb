"""When a manager asks for votes, which votes it counts, and how the leadership is handed over."""

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.raft.state import CANDIDATE, FOLLOWER, LEADER
from tests.unit.raft.driven_core import FIVE, WRITE, DrivenCore, append, member, received, vote_request

TIMEOUT_NOW = pb.TimeoutNow()


def requests(peers, **fields):
    message = pb.RaftMessage(term=704, request_vote=vote_request(**fields), sender_address="bob:1")
    return [(peer, message, True) for peer in peers.split()]


@pytest.mark.parametrize(("silence", "asked"), [(0.74, ""), (0.75, "ann cat"), (0.8, "ann cat")])
def test_after_the_timeout_a_follower_asks_for_pre_votes_and_keeps_its_term(silence, asked):
    bob = DrivenCore().follow()

    assert bob.run(after_seconds=silence) == requests(asked, pre_vote=True)
    assert (bob.state, bob.term, bob.leader_id) == (FOLLOWER, 703, None if asked else "ann")
    assert bob.run() == []


def test_a_manager_that_is_no_member_never_campaigns():
    bob = DrivenCore("ann cat")

    assert bob.deadline() == float("inf")
    assert bob.run(after_seconds=60) == []


def test_a_single_member_leads_in_its_first_round():
    bob = DrivenCore("bob")

    assert bob.run() == []
    assert (bob.state, bob.term) == (LEADER, 704)


def test_a_peer_that_is_no_member_is_asked_for_a_pre_vote_but_not_for_a_vote():
    bob = DrivenCore()
    bob.hear_leader("zoe", sender_address="zoe:1")

    assert bob.campaign() == requests("ann cat zoe", pre_vote=True)
    assert bob.hear_vote("cat", 704, pre_vote=True) == requests("ann cat")
    assert (bob.state, bob.journal.term, bob.journal.vote) == (CANDIDATE, 704, "bob")


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize(
    ("members", "voters", "term", "wins"),
    [
        (FIVE, "ann eve", 704, True),
        (FIVE, "ann", 704, False),
        (FIVE, "ann ann", 704, False),
        (FIVE, "ann zoe", 704, False),
        (FIVE, "ann eve", 703, False),
        (FIVE, "ann eve", 705, False),
        ("ann bob cat dan", "ann", 704, False),
    ],
)
def test_winning_needs_a_majority_of_the_members_votes_in_this_term(members, voters, term, wins, pre_vote):
    bob = DrivenCore(members)
    before, after = (FOLLOWER, CANDIDATE) if pre_vote else (CANDIDATE, LEADER)
    (bob.campaign if pre_vote else bob.stand)()

    for voter in voters.split():
        bob.hear_vote(voter, term, pre_vote=pre_vote)

    assert bob.state == (after if wins else before)


def test_a_late_pre_vote_is_not_counted_as_a_vote():
    bob = DrivenCore().stand()

    bob.hear_vote("ann", 704, pre_vote=True)

    assert (bob.state, bob.term) == (CANDIDATE, 704)


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize(
    ("sender", "term", "expected"),
    [
        ("ann", 703, (CANDIDATE, 704)),
        ("ann", 704, (CANDIDATE, 704)),
        ("ann", 705, (FOLLOWER, 705)),
        ("zoe", 705, (CANDIDATE, 704)),
    ],
)
def test_a_vote_refusal_ends_a_candidacy_only_if_a_member_sent_it_with_a_later_term(
    sender, term, expected, pre_vote
):
    bob = DrivenCore().stand()

    bob.hear(sender, term, vote_reply=pb.VoteReply(pre_vote=pre_vote))

    assert (bob.state, bob.term) == expected


@pytest.mark.parametrize(("ask", "pre_vote"), [(DrivenCore.campaign, True), (DrivenCore.stand, False)])
def test_votes_are_ignored_once_the_candidate_has_heard_from_a_leader(ask, pre_vote):
    bob = DrivenCore()
    ask(bob)
    bob.hear_leader("ann")

    bob.hear_vote("cat", 704, pre_vote=pre_vote)

    assert (bob.state, bob.leader_id) == (FOLLOWER, "ann")


def test_a_late_vote_elects_a_candidate_during_its_next_pre_vote_and_only_once():
    bob = DrivenCore().stand()
    bob.campaign()

    bob.hear_vote("ann", 704)
    bob.hear_vote("cat", 704)
    bob.hear_vote("cat", 705, pre_vote=True)

    assert (bob.state, bob.term, bob.last_index) == (LEADER, 704, 304)


def test_a_candidate_without_votes_tries_the_next_term():
    bob = DrivenCore().stand().stand()

    assert (bob.state, bob.term) == (CANDIDATE, 705)


@pytest.mark.parametrize(("rival", "state"), [("ann", FOLLOWER), ("cat", CANDIDATE)])
def test_of_two_simultaneous_pre_vote_campaigns_the_smaller_id_continues(rival, state):
    bob = DrivenCore()
    bob.campaign()

    bob.hear(rival, 704, request_vote=vote_request(pre_vote=True))
    bob.hear_vote(rival, 704, pre_vote=True)

    assert bob.state == state


@pytest.mark.parametrize(
    ("commit", "missing", "state"),
    [(301, 0, CANDIDATE), (303, 0, CANDIDATE), (304, 1, FOLLOWER), (999, 696, FOLLOWER)],
)
def test_a_manager_that_lacks_committed_entries_does_not_count_its_own_pre_vote(commit, missing, state):
    bob = DrivenCore()
    bob.hear_leader(commit=commit)
    bob.campaign()

    bob.hear_vote("cat", 704, pre_vote=True)

    assert (bob.missing_entries, bob.state) == (missing, state)


def warnings_of_a_campaign(bob):
    with capture_logs() as logs:
        bob.campaign()
    return logs


def test_a_leader_that_misses_heartbeats_is_logged_once():
    bob = DrivenCore().follow("ann")

    [warning] = warnings_of_a_campaign(bob)

    assert (warning["leader"], warning["may_repeat"]) == ("ann", True)
    assert warnings_of_a_campaign(bob) == []


@pytest.mark.parametrize(
    ("meanwhile", "warns_again"),
    [
        (lambda bob: None, False),
        (lambda bob: bob.hear_leader(commit=310), True),
        (lambda bob: bob.hear("ann", 704, request_vote=vote_request(310, pre_vote=True)), True),
        (lambda bob: [bob.hear_vote(voter, 704, pre_vote=True) for voter in ("ann", "cat")], True),
    ],
    ids=["nothing", "follows", "yields", "stands"],
)
def test_missing_entries_are_logged_once_per_wait_for_a_leader(meanwhile, warns_again):
    bob = DrivenCore()
    bob.hear_leader(commit=310)
    assert warnings_of_a_campaign(bob)[-1]["commit_index"] == 310

    meanwhile(bob)
    bob.run()

    assert any("commit_index" in warning for warning in warnings_of_a_campaign(bob)) == warns_again


@pytest.mark.parametrize(
    ("leader", "is_connected", "address"),
    [("ann", True, "ann:1"), ("ann", False, "new:1"), ("zoe", True, "new:1"), ("zoe", False, "new:1")],
)
def test_a_leader_address_from_a_voter_is_used_except_for_a_connected_member(leader, is_connected, address):
    bob = DrivenCore()
    (bob.peer_connected if is_connected else bob.peer_disconnected)(leader)

    bob.hear("cat", vote_reply=pb.VoteReply(leader=pb.RaftMember(node_id=leader, address="new:1")))

    assert bob.peers[leader] == address


@pytest.mark.parametrize(
    ("peer", "options", "time", "jitter", "deadline"),
    [
        ("cat", {}, 0.25, 0, 0.45),
        ("cat", {}, 0.25, 1, 0.75),
        ("cat", {}, 0.9, 0, 1.0),
        ("cat", {"timed_out": True}, 0.25, 0, 1.0),
        ("ann", {}, 0.25, 0, 1.0),
        ("dan", {}, 0.25, 0, 1.0),
    ],
)
def test_only_a_connection_closed_by_the_leader_shortens_the_timeout(peer, options, time, jitter, deadline):
    bob = DrivenCore(FIVE).follow("cat")
    bob.time, bob.jitter = time, jitter

    bob.peer_disconnected(received(peer), **options)

    assert bob.deadline() == pytest.approx(deadline)
    assert not bob.is_connected(peer)


def test_a_pre_vote_is_granted_once_the_leader_has_closed_its_connection():
    bob = DrivenCore().follow("ann")

    bob.peer_disconnected("ann")

    assert bob.answer("cat", 704, request_vote=vote_request(pre_vote=True)).vote_reply.granted


@pytest.mark.parametrize(
    ("silence", "event", "reported"),
    [
        (0.0, lambda bob: bob.hear_leader("ann"), ["ann"]),
        (0.5, lambda bob: bob.hear("cat", 704, request_vote=vote_request()), ["ann"]),
        (0.0, DrivenCore.win, ["ann"]),
        (0.49, lambda bob: bob.peer_disconnected("ann"), []),
        (0.5, lambda bob: bob.peer_disconnected("ann"), ["ann"]),
        (0.6, lambda bob: bob.peer_disconnected("ann"), ["ann"]),
        (0.0, lambda bob: bob.hear("ann", timeout_now=TIMEOUT_NOW), []),
        (0.0, lambda bob: bob.hear("cat", 704, request_vote=vote_request(transfer=True)), []),
    ],
)
def test_a_replaced_leader_is_reported_as_silent_unless_it_disconnected_or_handed_over(
    silence, event, reported
):
    bob = DrivenCore().follow("ann")
    bob.time += silence

    event(bob)
    if bob.state != LEADER:
        bob.hear_leader("cat", 704)

    assert bob.conditions.report(bob.time).silent_leader_ids == reported


def test_a_leaders_bulk_data_lengthens_the_timeout_only_while_it_leads():
    bob = DrivenCore()

    bob.hear_leader(is_transferring=True)

    assert bob.election_seconds_min == 3.0
    assert bob.win().election_seconds_min == 0.5


def test_gaps_between_heartbeats_lengthen_the_timeout():
    bob = DrivenCore()

    for _ in range(4):
        bob.time += 0.4
        bob.hear_leader()

    assert bob.election_seconds_min == pytest.approx(0.9)


@pytest.mark.parametrize(
    ("sender", "term", "asked"),
    [("cat", 703, "ann cat dan eve"), ("cat", 702, ""), ("cat", 704, ""), ("ann", 703, ""), ("dan", 703, "")],
)
def test_only_the_current_leaders_timeout_now_starts_an_election(sender, term, asked):
    bob = DrivenCore(FIVE).follow("cat")

    assert bob.hear(sender, term, timeout_now=TIMEOUT_NOW) == requests(asked, transfer=True)


def test_a_candidate_that_is_no_member_does_not_count_its_own_vote():
    bob = DrivenCore("ann cat dan").follow("ann")
    bob.hear("ann", timeout_now=TIMEOUT_NOW)

    bob.hear_vote("ann", 704)

    assert bob.state == CANDIDATE


@pytest.mark.parametrize(
    ("target", "is_asked"), [("ann", True), ("cat", False), ("dan", False), ("zoe", False)]
)
def test_leadership_is_transferred_only_to_a_member_with_the_whole_log(target, is_asked):
    bob = DrivenCore().lead()
    bob.add_learner(member("dan"))
    bob.propose(WRITE)
    bob.hear_confirmation("ann", 305)
    bob.hear_confirmation("dan", 305)
    request = pb.RaftMessage(term=704, timeout_now=TIMEOUT_NOW, sender_address="bob:1")

    assert bob.transfer_leadership(target) == is_asked
    assert bob.take_sent() == ([(target, request, True)] if is_asked else [])


def test_a_former_leader_cannot_transfer_the_leadership():
    assert not DrivenCore().lead().step_down().transfer_leadership("ann")


def replaying(entries):
    """Returns a new leader that has applied none of so many entries after 300."""
    bob = DrivenCore(terms=[701] * entries, commit=300).win()
    assert bob.applied_index == 300
    return bob


def is_asked_to_take_over(bob, peer, applied_index, lacking=0):
    sent = bob.hear_confirmation(peer, bob.last_index - lacking, applied_index=applied_index)
    return [(each.peer, each.message.WhichOneof("message")) for each in sent] == [(peer, "timeout_now")]


@pytest.mark.parametrize(
    ("entries", "applied_there", "hands_over"),
    [
        (600, 801, True),
        (600, 800, False),
        (600, 500, False),
        (1100, 901, True),
        (1100, 900, False),
        (1500, 850, False),
    ],
)
def test_a_leader_with_a_long_replay_hands_over_to_a_follower_without_one(entries, applied_there, hands_over):
    assert is_asked_to_take_over(replaying(entries), "ann", applied_there) == hands_over


def test_a_replaying_leader_sends_one_timeout_now_to_a_follower_with_the_whole_log():
    bob = replaying(600)

    assert not is_asked_to_take_over(bob, "ann", 900, lacking=1)
    assert is_asked_to_take_over(bob, "ann", 900)
    assert not is_asked_to_take_over(bob, "cat", 900)


def test_a_replaying_leader_keeps_the_leadership_if_most_disks_are_slow():
    bob = replaying(600)
    for name in ("ann", "cat"):
        bob.conditions.record_sync(name, 1, 0.5, bob.time)

    assert not is_asked_to_take_over(bob, "ann", 900)


@pytest.mark.parametrize("role", [DrivenCore.follow, DrivenCore.stand, DrivenCore.lead])
def test_every_manager_follows_the_leader_of_a_later_term(role):
    bob = role(DrivenCore())

    reply = bob.answer("ann", 705, append_entries=append(303, 703), sender_address="moved:1")

    assert (reply.term, bob.state, bob.leader_id, bob.peers["ann"]) == (705, FOLLOWER, "ann", "moved:1")


@pytest.mark.parametrize("kind", ["append_reply", "snapshot_reply"])
def test_a_reply_of_a_later_term_deposes_the_leader(kind):
    bob = DrivenCore().lead()

    bob.hear("ann", 705, **{kind: {"round": 1}})

    assert (bob.state, bob.term, bob.leader_id) == (FOLLOWER, 705, None)
