"""Whom a manager gives its vote or its pre-vote, and when it believes that it was removed."""

import pytest

from swarmlet.api import pb
from swarmlet.raft.state import FOLLOWER, LEADER
from tests.unit.raft.driven_core import DrivenCore, change, member, vote_request

PRE_VOTE = vote_request(400, 704, pre_vote=True)
REMOVED = pb.Removed()


def is_granted(bob, candidate, term, request=None):
    return bob.answer(candidate, term, request_vote=request or vote_request()).vote_reply.granted


@pytest.mark.parametrize("term", [703, 704])
def test_a_manager_votes_only_once_per_term(term):
    bob = DrivenCore()

    assert is_granted(bob, "cat", term)
    assert not is_granted(bob, "ann", term)
    assert is_granted(bob, "cat", term), "its first answer may have been lost"
    assert (bob.journal.term, bob.journal.vote) == (term, "cat")
    assert is_granted(bob, "ann", term + 1)


def test_a_candidate_of_an_earlier_term_gets_no_vote_and_learns_the_term():
    bob = DrivenCore()

    reply = bob.answer("cat", 702, request_vote=vote_request())

    assert (reply.term, reply.vote_reply.granted, bob.voted_for) == (703, False, None)


@pytest.mark.parametrize("role", [DrivenCore.stand, DrivenCore.lead])
@pytest.mark.parametrize("term", [703, 704])
def test_a_candidate_or_a_leader_does_not_yield_to_a_rival_without_a_later_term(role, term):
    bob = role(DrivenCore())
    state = bob.state

    assert not is_granted(bob, "cat", term, vote_request(400, 704))
    assert (bob.state, bob.voted_for) == (state, "bob")


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(303, 703, True), (304, 703, True), (302, 704, True), (302, 703, False), (400, 702, False)],
)
def test_only_a_candidate_with_an_up_to_date_log_gets_a_vote(last_index, last_term, granted, pre_vote):
    bob = DrivenCore(commit=301)

    assert is_granted(bob, "cat", 705, vote_request(last_index, last_term, pre_vote=pre_vote)) == granted
    assert bob.voted_for == ("cat" if granted and not pre_vote else None)
    assert bob.term == (703 if pre_vote else 705)


@pytest.mark.parametrize(("last_index", "granted"), [(309, False), (310, True), (311, True)])
def test_a_log_that_ends_before_what_the_last_leader_had_committed_gets_no_vote(last_index, granted):
    bob = DrivenCore()
    bob.hear_leader(commit=310)
    bob.time += 0.5

    assert is_granted(bob, "cat", 704, vote_request(last_index)) == granted


def test_a_manager_with_a_new_disk_does_not_vote():
    assert not is_granted(DrivenCore(members=""), "cat", 704)


@pytest.mark.parametrize(
    ("term", "granted", "reply_term"), [(702, False, 703), (703, False, 703), (705, True, 705)]
)
def test_a_pre_vote_is_given_only_for_a_later_term(term, granted, reply_term):
    reply = DrivenCore().answer("cat", term, request_vote=PRE_VOTE)

    assert (reply.term, reply.vote_reply) == (reply_term, pb.VoteReply(pre_vote=True, granted=granted))


@pytest.mark.parametrize(("silence", "granted"), [(0.0, False), (0.49, False), (0.5, True), (0.6, True)])
def test_no_vote_is_granted_until_the_leader_has_been_silent_for_the_minimum_timeout(silence, granted):
    bob = DrivenCore().follow()
    bob.time += silence

    assert is_granted(bob, "cat", 704, PRE_VOTE) == granted
    replies = bob.hear("cat", 704, request_vote=vote_request())
    assert (len(replies), bob.term, bob.leader_id) == ((1, 704, None) if granted else (0, 703, "ann"))


def test_a_leader_of_a_past_term_prevents_no_election():
    bob = DrivenCore().follow()
    bob.hear("cat", 704, append_reply=pb.AppendReply())

    assert is_granted(bob, "cat", 705, PRE_VOTE)


def test_a_leader_ignores_an_election_that_it_did_not_ask_for():
    bob = DrivenCore().lead()

    assert not is_granted(bob, "cat", 705, PRE_VOTE)
    assert bob.hear("cat", 705, request_vote=vote_request(304, 704)) == []
    assert (bob.state, bob.term) == (LEADER, 704)


@pytest.mark.parametrize("role", [DrivenCore.follow, DrivenCore.lead])
def test_the_successor_that_a_leader_chose_gets_votes_at_once(role):
    bob = role(DrivenCore())

    assert is_granted(bob, "cat", 705, vote_request(304, 704, transfer=True))
    assert (bob.state, bob.term, bob.leader_id) == (FOLLOWER, 705, None)


@pytest.mark.parametrize(("last_index", "deadline"), [(303, 1.5), (302, 1.0)])
def test_only_a_granted_vote_postpones_the_voters_own_campaign(last_index, deadline):
    bob = DrivenCore()
    bob.time = 0.75

    bob.hear("cat", 704, request_vote=vote_request(last_index))

    assert bob.deadline() == deadline


def test_the_election_timer_restarts_when_the_vote_is_on_disk():
    bob = DrivenCore()
    bob.hear("cat", 704, request_vote=vote_request())

    assert bob.run(after_seconds=2.0) == []
    bob.run(after_seconds=0.5)

    assert bob.deadline() == 3.0


@pytest.mark.parametrize(("time", "term", "deadline"), [(0.9, 704, 1.1), (0.5, 704, 1.0), (0.9, 703, 1.0)])
def test_a_granted_pre_vote_briefly_postpones_the_voters_own_campaign(time, term, deadline):
    bob = DrivenCore()
    bob.time = time

    bob.hear("cat", term, request_vote=PRE_VOTE)

    assert bob.deadline() == pytest.approx(deadline)


@pytest.mark.parametrize(("leader", "named"), [("ann", "ann:1"), ("cat", "cat:1"), ("zoe", "")])
def test_a_pre_vote_response_names_the_leader_if_the_leader_is_a_member(leader, named):
    bob = DrivenCore().follow(leader)

    assert bob.answer("cat", 704, request_vote=PRE_VOTE).vote_reply.leader.address == named


def test_a_leader_reports_itself_with_its_current_address():
    bob = DrivenCore().lead()
    bob.reached_at = "moved:1"

    reply = bob.answer("cat", 705, request_vote=PRE_VOTE)

    assert reply.vote_reply.leader == pb.RaftMember(node_id="bob", address="moved:1")


def is_told_of_removal(bob, name):
    return bob.answer(name, 705, request_vote=PRE_VOTE).HasField("removed")


@pytest.mark.parametrize(
    ("role", "is_told"), [(DrivenCore.follow, False), (DrivenCore.win, False), (DrivenCore.lead, True)]
)
def test_only_an_established_leader_sends_a_removal_notice_to_a_non_member(role, is_told):
    assert is_told_of_removal(role(DrivenCore()), "zoe") == is_told


def test_a_learner_gets_no_removal_notice():
    bob = DrivenCore().lead()
    bob.add_learner(member("dan"))

    assert not is_told_of_removal(bob, "dan")


def test_a_removal_notice_is_sent_only_once_the_removal_is_committed():
    bob = DrivenCore().lead()
    bob.propose(change("REMOVE", "cat"))
    assert not is_told_of_removal(bob, "cat")

    bob.hear_confirmation("ann", 305)
    bob.run()

    assert is_told_of_removal(bob, "cat")


@pytest.mark.parametrize("ask", [DrivenCore.campaign, DrivenCore.stand])
@pytest.mark.parametrize(
    ("term", "generation", "is_removed", "is_superseded"),
    [
        (703, 500, True, False),
        (709, 500, True, False),
        (702, 500, False, False),
        (703, 499, False, False),
        (1, 501, True, True),
    ],
)
def test_a_removal_notice_is_accepted_unless_the_local_log_is_newer(
    ask, term, generation, is_removed, is_superseded
):
    bob = DrivenCore(generation=500)
    ask(bob)

    bob.hear("zoe", term, removed=REMOVED, generation=generation)

    assert (bob.was_removed, bob.was_superseded) == (is_removed, is_superseded)


@pytest.mark.parametrize(
    "stop_asking",
    [
        lambda bob: bob.hear_leader(),
        lambda bob: bob.hear_vote("cat", 704),
    ],
    ids=["follows", "leads"],
)
def test_a_removal_notice_is_ignored_once_the_campaign_has_ended(stop_asking):
    bob = DrivenCore().stand()
    bob.campaign()
    stop_asking(bob)

    bob.hear("ann", removed=REMOVED)

    assert not bob.was_removed


OF_THE_OLD_GROUP = [
    {"append_entries": pb.AppendEntries()},
    {"request_vote": vote_request(transfer=True)},
    {"snapshot_reply": pb.SnapshotReply()},
]


@pytest.mark.parametrize("content", OF_THE_OLD_GROUP)
def test_the_leader_answers_any_manager_of_an_older_generation_and_a_follower_only_its_leader(content):
    follower, leader = DrivenCore(generation=1).follow(), DrivenCore(generation=1).lead()

    assert len(follower.hear("zoe", 900, **content)) == ("append_entries" in content)
    assert leader.answer("zoe", 900, sender_address="zoe:1", **content).HasField("removed")
    assert (follower.term, leader.term, leader.peers["zoe"]) == (703, 704, "zoe:1")


def test_a_leader_does_not_reply_to_a_removal_notice():
    assert DrivenCore(generation=1).lead().hear("zoe", removed=REMOVED) == []
