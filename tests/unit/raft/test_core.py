"""What one manager's protocol does, message by message."""

from collections.abc import Iterator

import pytest

from swarmlet.api import pb
from swarmlet.raft import leader
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.state import FOLLOWER, LEADER, IncomingSnapshot, RaftSettings
from tests.sim.harness.raft.scripted import Group, scripted

ADD, REMOVE = pb.MembershipChange.ADD, pb.MembershipChange.REMOVE


@pytest.fixture
def group() -> Iterator[Group]:
    with scripted("abc") as group:
        yield group


@pytest.fixture
def joining() -> Iterator[Group]:
    """Managers a, b and c with votes; d with nothing yet."""
    with scripted("abcd", members="abc") as group:
        group.elect("a", "bc")
        group.talk("abc")
        yield group


def posted(group: Group, a: str, b: str) -> list[pb.RaftMessage]:
    return [pb.RaftMessage.FromString(data) for data in group.posted[a, b]]


def member(name: str, address: str = "") -> pb.RaftMember:
    return pb.RaftMember(node_id=name, address=address or name)


def test_a_leader_is_elected_with_long_timeouts() -> None:
    settings = RaftSettings(heartbeat_seconds=1.0, election_seconds_min=5.0, election_seconds_max=10.0)
    with scripted("abc", settings=settings) as group:
        group.elect("a", "bc")

        assert group.core("a").state == LEADER


# ---- joining and leaving


def test_a_learner_is_brought_up_to_date_and_does_not_count_towards_a_commit(joining: Group) -> None:
    joining.core("a").add_learner(member("d"))
    joining.talk("ad")

    reported = joining.propose("a", b"1")
    joining.talk("ad")

    assert joining.core("a").learner_is_current("d")
    assert joining.players["d"].log() == [b"1"]
    assert reported.times == 0


def test_a_learners_progress_is_discarded_when_the_leadership_ends(joining: Group) -> None:
    joining.core("a").add_learner(member("d"))
    joining.talk("abcd")
    assert joining.core("a").learner_is_current("d")

    joining.elect("b", "c")
    joining.talk("abc")
    joining.elect("a", "bc")
    joining.core("a").add_learner(member("d"))

    assert not joining.core("a").learner_is_current("d")


def test_a_learners_confirmations_from_an_earlier_term_commit_nothing(joining: Group) -> None:
    """What `d` confirmed to a's first term says nothing about the log that a has later."""
    joining.core("a").add_learner(member("d"))
    for number in range(20):
        joining.propose("a", b"lost %d" % number)
    joining.talk("ad")
    joining.lose()
    joining.elect("b", "c")
    joining.talk("abc")
    joining.elect("a", "bc")
    joining.talk("abc")

    joining.core("a").add_learner(member("d"))
    joining.change("a", ADD, "d")
    joining.talk("abc")
    reported = joining.propose("a", b"1")
    joining.talk("ab")

    assert "d" in joining.core("a").members
    assert not reported.acknowledged, "two of four have it"


def test_a_learner_without_members_can_answer_its_leader(joining: Group) -> None:
    for number in range(5):
        joining.propose("a", b"%d" % number)
    joining.talk("abc")
    joining.players["a"].fold()
    joining.core("a").add_learner(member("d", "d:1"))

    joining.players["a"].round()
    joining.talk("a")
    joining.deliver("a", "d", 1)

    assert joining.core("d").peers["a"] == "a"


def test_a_member_answers_a_leader_that_its_log_does_not_know_yet(joining: Group) -> None:
    joining.core("a").add_learner(member("d"))
    joining.talk("abd")
    joining.change("a", ADD, "d")
    joining.talk("abd")
    joining.elect("d", "ab")

    joining.players["d"].round()
    joining.deliver("d", "c", 1)

    assert "d" not in joining.core("c").members
    assert joining.core("c").peers["d"] == "d"


def test_a_vote_reaches_a_candidate_that_the_voter_does_not_know_yet(joining: Group) -> None:
    joining.core("a").add_learner(member("d"))
    joining.talk("abd")
    joining.change("a", ADD, "d")
    joining.talk("abd")
    joining.pass_time(5)
    joining.lose()

    joining.core("d").election_deadline = joining.now
    joining.players["d"].round()
    joining.deliver("d", "c")

    assert joining.core("c").peers["d"] == "d"


def test_a_manager_that_asks_for_votes_after_its_removal_is_notified(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    group.change("a", REMOVE, "c")
    group.talk("ab")
    assert "c" not in group.core("a").members

    group.pass_time(2)
    group.players["c"].round()
    group.deliver("c", "a")
    group.deliver("a", "c")

    assert group.core("c").was_removed


def test_a_removed_manager_is_notified_even_if_its_term_is_above_the_leaders(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    group.change("a", REMOVE, "c")
    group.talk("ab")
    # What is left of a campaign for which too few voted.
    group.core("c")._enter_term(group.core("a").term + 1, "c")
    group.players["c"].round()

    group.pass_time(2)
    group.players["c"].round()
    group.deliver("c", "a")
    group.deliver("a", "c")

    assert group.core("c").was_removed


def test_a_removed_manager_finds_a_leader_that_it_has_never_heard_of(joining: Group) -> None:
    joining.core("a").add_learner(member("d"))
    joining.talk("abd")
    joining.change("a", ADD, "d")
    joining.talk("abd")
    joining.change("a", REMOVE, "c")
    joining.talk("abd")
    joining.elect("d", "ab")
    joining.talk("abd")
    joining.lose()
    assert "d" not in joining.core("c").members

    for _ in range(12):
        joining.pass_time(0.3)
        joining.talk("abd", rounds=2)
        joining.players["c"].round()
        for other in "abd":
            joining.deliver("c", other)
            joining.deliver(other, "c")

    assert joining.core("c").was_removed


def test_a_manager_is_not_notified_of_an_uncommitted_removal(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    group.change("a", REMOVE, "c")
    group.players["a"].round()
    group.lose()

    group.pass_time(0.9)
    group.players["c"].round()
    group.deliver("c", "a")
    group.deliver("a", "c")

    assert not group.core("c").was_removed


def lose_and_replace(group: Group, name: str) -> None:
    """Removes a member, which comes back on a new disk."""
    group.elect("a", "bc")
    group.talk("abc")
    group.change("a", REMOVE, name)
    group.talk("ab")
    group.crash(name)
    group.disks[name].__init__()  # type: ignore[misc]
    group.start(name)


def test_a_rejoined_manager_is_not_stopped_by_its_earlier_removal_in_the_log(group: Group) -> None:
    lose_and_replace(group, "c")

    group.core("a").add_learner(member("c"))
    group.talk("abc")
    assert not group.core("c").was_removed
    group.change("a", ADD, "c")
    group.talk("abc")

    assert "c" in group.core("c").members
    assert not group.core("c").was_removed


def test_a_late_removal_notice_is_ignored_by_a_manager_that_rejoined(group: Group) -> None:
    lose_and_replace(group, "c")
    group.core("a").add_learner(member("c"))
    group.talk("abc")
    group.change("a", ADD, "c")
    group.talk("abc")

    late = pb.RaftMessage(term=group.core("a").term, removed=pb.Removed())
    group.core("c").receive("a", late)

    assert not group.core("c").was_removed


def test_a_removal_notice_from_a_former_leader_is_ignored(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    group.elect("b", "c")

    stale = pb.RaftMessage(term=group.core("a").term, removed=pb.Removed())
    group.core("c").receive("a", stale)

    assert not group.core("c").was_removed


def test_only_one_membership_change_is_accepted_at_a_time(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")

    first = group.change("a", REMOVE, "b")
    second = group.change("a", REMOVE, "c")
    group.players["a"].round()

    assert first.times == 0
    assert second.outcome is not None


def test_a_leader_without_a_committed_entry_of_its_term_changes_no_membership(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    group.elect("b", "c", until_committed=False)

    reported = group.change("b", REMOVE, "a")
    group.players["b"].round()

    assert reported.outcome is not None


def test_a_membership_change_is_reverted_when_its_entry_is_truncated(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    group.change("a", REMOVE, "c")
    group.players["a"].round()
    assert "c" not in group.core("a").members

    group.elect("b", "c")
    group.talk("abc")

    assert set(group.core("a").members) == set("abc")


def test_a_non_member_cannot_become_leader(joining: Group) -> None:
    joining.core("d")._start_election(transfer=True)

    assert joining.core("d").state != LEADER


# ---- snapshots


def bring_far_behind(group: Group) -> None:
    """`c` lacks what `a` has folded into a snapshot."""
    group.elect("a", "bc")
    group.talk("abc")
    for number in range(8):
        group.propose("a", b"%d" % number)
    group.talk("ab")
    group.players["a"].fold()


def test_a_follower_that_is_too_far_behind_gets_the_snapshot(group: Group) -> None:
    bring_far_behind(group)

    group.core("a").peer_connected("c")
    group.talk("abc")

    assert group.players["c"].machine.operations == group.players["a"].machine.operations
    assert group.violations() == []


def test_membership_changes_in_a_log_tail_replaced_by_a_snapshot_are_discarded(group: Group) -> None:
    group.elect("c", "ab")
    group.talk("abc")
    group.propose("c", b"never")
    group.propose("c", b"agreed")
    group.players["c"].round()
    group.change("c", REMOVE, "b")
    group.players["c"].round()
    assert "b" not in group.core("c").members
    group.lose()
    group.pass_time(3)
    group.elect("a", "b")
    # The snapshot ends where `c` has another entry, before its change of the members.
    group.talk("ab")
    group.propose("a", b"1")
    group.talk("ab")
    group.players["a"].fold()
    assert group.core("a")._snapshot_index < group.core("c").last_index
    group.lose()

    group.core("a").peer_connected("c")
    group.core("a").next_index["c"] = 2
    group.talk("abc")

    assert set(group.core("c").members) == set("abc")


def test_a_snapshot_transfer_continues_when_the_leader_takes_a_newer_snapshot(group: Group) -> None:
    bring_far_behind(group)
    leader_core = group.core("a")
    leader_core.peer_connected("c")
    leader_core.next_index["c"] = 2
    group.players["a"].round()
    transfer = leader_core._transfers["c"]

    group.propose("a", b"more")
    group.talk("ab")
    header, _ = leader_core.begin_snapshot()
    leader_core.finish_snapshot(header.last_index)

    assert leader_core._transfers.get("c") is transfer
    assert leader_core._entry(transfer.last_index) is not None, "what follows the snapshot is kept"


def test_a_part_of_a_snapshot_repeated_or_out_of_place_is_ignored() -> None:
    with scripted("abc", settings=RaftSettings(snapshot_chunk_bytes=16)) as group:
        bring_far_behind(group)
        group.core("a").peer_connected("c")
        group.core("a").next_index["c"] = 2

        for _ in range(60):
            group.pass_time(0.02)
            group.players["a"].round()
            for data in list(group.posted["a", "c"]):
                group.post("a", "c", data)
            group.deliver("a", "c")
            group.deliver("c", "a")

        assert group.players["c"].machine.operations == group.players["a"].machine.operations


def test_a_snapshot_part_that_the_follower_dropped_is_sent_again(group: Group) -> None:
    bring_far_behind(group)
    group.lose()
    group.core("a").peer_connected("c")
    group.core("a").next_index["c"] = 2
    write, players = group.players["c"].write_part, group.players
    lost: list[pb.SnapshotChunk] = []

    def write_later(incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        if lost:
            write(incoming, chunk)
        else:
            lost.append(chunk)
            players["c"].core.refuse_snapshot(incoming)

    players["c"].write_part = write_later  # type: ignore[method-assign]
    group.talk("abc", rounds=100)

    assert lost
    assert players["c"].machine.operations == players["a"].machine.operations


def test_installing_an_older_snapshot_does_not_abort_the_transfer_of_a_newer_one(group: Group) -> None:
    bring_far_behind(group)
    core = group.core("c")
    newer = pb.SnapshotChunk(last_index=100, last_term=core.term, data=b"part")
    group.players["c"].write_part = lambda *_: None  # type: ignore[method-assign]
    core._on_snapshot_chunk("a", newer)
    begun = core._incoming

    core.install("b", Snapshot(last_index=core.last_index + 1, last_term=1, members=[]), lambda: None)

    assert core._incoming is begun is not None


# ---- replication


def test_bytes_in_flight_to_an_unresponsive_follower_are_bounded(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader, "APPEND_BYTES_MAX", 1000)
    monkeypatch.setattr(leader, "IN_FLIGHT_BYTES_MAX", 4000, raising=False)
    group.elect("a", "bc")
    group.talk("abc")
    group.lose()

    for _ in range(40):
        for _ in range(5):
            group.propose("a", b"x" * 400)
        group.players["a"].round()
        group.pass_time(0.2)
        group.deliver("a", "b")
        group.deliver("b", "a")

    assert sum(map(len, group.posted["a", "c"])) < 4000 + 2000 + 40 * 100
    group.talk("abc", rounds=60)
    assert group.players["c"].log() == group.players["a"].log()


def test_a_reconnected_follower_is_not_sent_the_whole_log_again(group: Group) -> None:
    group.elect("a", "bc")
    for _ in range(50):
        group.propose("a", b"x" * 1000)
    group.talk("abc")
    group.elect("b", "c")
    group.lose()

    group.core("b").peer_connected("c")
    group.players["b"].round()

    assert sum(map(len, group.posted["b", "c"])) < 5000


def test_a_followers_long_log_tail_from_another_term_is_repaired_in_few_round_trips(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    for _ in range(300):
        group.propose("a", b"lost")
    group.players["a"].round()
    group.lose()
    group.elect("b", "c")
    group.propose("b", b"kept")

    group.talk("abc", rounds=6)

    assert group.players["a"].log() == [b"kept"]


def test_a_follower_that_lost_confirmed_entries_is_repaired(group: Group) -> None:
    """A disk that lied, or a damaged end of the log: what is committed is safe, and comes back."""
    group.elect("a", "bc")
    for number in range(5):
        group.propose("a", b"%d" % number)
    group.talk("abc")
    group.crash("c")
    del group.disks["c"].entries[-3:]
    group.disks["c"].commit = 2

    group.start("c")
    group.talk("abc")

    assert group.players["c"].machine.operations == group.players["a"].machine.operations
    assert group.violations() == []


def test_the_leader_counts_itself_towards_a_commit_only_once_the_entry_is_on_its_disk(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    reported = group.propose("a", b"1")
    leader_ = group.players["a"]

    leader_.core.take_proposals(leader_.proposals)
    leader_.core.replicate()
    group.deliver("a", "b")
    for data in group.posted["b", "a"]:
        group.receive("b", "a", data)

    assert reported.times == 0, "only advance, after the sync, answers"
    leader_.files.journal.sync()
    leader_.core.advance()
    assert reported.acknowledged


def test_a_leader_without_responses_from_a_majority_steps_down(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")

    group.pass_time(group.settings.election_seconds_max + 0.01)
    group.players["a"].round()

    assert group.core("a").state == FOLLOWER


def test_a_caller_is_told_that_the_outcome_is_unknown_when_the_leadership_is_lost(group: Group) -> None:
    group.elect("a", "bc")
    group.talk("abc")
    reported = group.propose("a", b"1")
    group.players["a"].round()

    group.pass_time(5)
    group.players["a"].round()

    assert reported.times == 1
    assert reported.outcome is not None
    assert reported.outcome.value == "unknown"


def test_a_failing_entry_returns_its_exception_and_later_entries_are_applied(group: Group) -> None:
    group.elect("a", "bc")
    boom = group.propose("a", b"boom")
    reported = group.propose("a", b"1")

    group.talk("abc")

    assert isinstance(boom.result, KeyError)
    assert reported.acknowledged
    assert {tuple(p.machine.operations) for p in group.players.values()} == {(b"1",)}


def test_a_single_manager_leads_and_commits_alone() -> None:
    with scripted("a") as group:
        group.pass_time(2)
        for _ in range(4):
            group.players["a"].round()

        reported = group.propose("a", b"1")
        for _ in range(3):
            group.players["a"].round()

        assert reported.acknowledged


def test_a_restarted_manager_applies_what_it_knew_to_be_committed() -> None:
    with scripted("abc", settings=RaftSettings()) as group:
        group.elect("a", "bc")
        group.propose("a", b"1")
        group.talk("abc")
        group.propose("a", b"2")
        group.talk("abc")

        group.crash("a")
        group.start("a")
        group.players["a"].round()

        assert group.players["a"].machine.operations[:1] == [b"1"]
