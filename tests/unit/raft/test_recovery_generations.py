"""After a forced new cluster, managers of the old generation cannot disturb the new group."""

from collections.abc import Iterator

import pytest

from swarmlet.api import pb
from swarmlet.raft.recovery import replay, reset_members
from swarmlet.raft.state import FOLLOWER, LEADER
from tests.restoring import Whole
from tests.sim.harness.raft.scripted import Group, scripted
from tests.sim.harness.world.disks import DiskJournal


class Forgetful:
    """What was applied does not matter where only the members are looked at."""

    def apply(self, index: int, data: bytes) -> None:
        pass

    def snapshot(self) -> Iterator[bytes]:
        return iter([])

    def begin_restore(self, index: int) -> Whole:
        return Whole(lambda _: None)


@pytest.fixture
def recovered() -> Iterator[Group]:
    """b leads the old group of a, b and c; a, which was gone, begins anew by itself."""
    with scripted("abcd", members="abc") as group:
        group.elect("a", "bc")
        group.propose("a", b"before")
        group.talk("abc")
        group.crash("a")
        group.elect("b", "c")
        force_new_group(group, "a")
        yield group


def force_new_group(group: Group, name: str) -> None:
    journal = DiskJournal(group.disks[name])
    replayed = replay(journal, None, Forgetful())
    reset_members(journal, replayed, pb.RaftMember(node_id=name, address=name), [])
    group.start(name)


def raise_old_term(group: Group) -> None:
    """Puts the old group's term far above the new one's, with a majority behind it."""
    for leader, voter in [("c", "b"), ("b", "c")] * 3:
        group.elect(leader, voter)
        group.propose(leader, b"of the past")
        group.talk("bc", rounds=3)


def lead_alone(group: Group) -> None:
    group.pass_time(5)
    group.players["a"].round()
    group.players["a"].round()
    assert group.core("a").leads


def test_an_old_leader_with_a_higher_term_is_not_followed(recovered: Group) -> None:
    raise_old_term(recovered)
    lead_alone(recovered)
    assert recovered.core("b").term > recovered.core("a").term

    recovered.propose("b", b"for all of the old ones")
    recovered.talk("abc")

    assert recovered.core("a").state == LEADER
    assert recovered.players["a"].machine.operations == [b"before"]
    assert dict(recovered.core("a").members) == {"a": "a"}


def test_an_old_leader_is_not_followed_even_before_the_new_group_has_a_leader(recovered: Group) -> None:
    raise_old_term(recovered)

    for _ in range(5):
        recovered.pass_time(0.1)
        recovered.core("a")._postpone_election()
        recovered.players["b"].round()
        recovered.deliver("b", "a")

    assert recovered.core("a").leader_id is None
    assert recovered.core("a").term < recovered.core("b").term
    assert recovered.players["a"].log() == [b"before"]


def test_managers_of_the_old_generation_learn_that_they_are_superseded(recovered: Group) -> None:
    raise_old_term(recovered)
    lead_alone(recovered)

    recovered.talk("abc")
    recovered.pass_time(5)
    recovered.talk("abc")

    for name in "bc":
        assert recovered.core(name).was_removed
        assert recovered.core(name).was_superseded


def test_an_old_candidate_gets_no_vote_and_raises_no_term(recovered: Group) -> None:
    lead_alone(recovered)
    term = recovered.core("a").term
    request = pb.RequestVote(last_log_index=1000, last_log_term=1000, transfer=True)
    message = pb.RaftMessage(term=1000, request_vote=request, sender_address="b")

    recovered.receive("b", "a", message.SerializeToString())
    recovered.players["a"].round()

    assert (recovered.core("a").state, recovered.core("a").term) == (LEADER, term)


def test_a_new_manager_can_join_the_new_generation_and_gets_the_old_entries(recovered: Group) -> None:
    lead_alone(recovered)

    recovered.core("a").add_learner(pb.RaftMember(node_id="d", address="d"))
    recovered.talk("ad")
    reported = recovered.change("a", pb.MembershipChange.ADD, "d")
    recovered.talk("ad")

    assert reported.acknowledged
    assert recovered.core("d").generation == 1
    written = recovered.propose("a", b"after")
    recovered.talk("ad")
    assert written.acknowledged
    assert recovered.players["d"].machine.operations == [b"before", b"after"]


def test_a_follower_of_the_new_group_ignores_the_old_leader(recovered: Group) -> None:
    lead_alone(recovered)
    recovered.core("a").add_learner(pb.RaftMember(node_id="d", address="d"))
    recovered.talk("ad")
    recovered.change("a", pb.MembershipChange.ADD, "d")
    recovered.talk("ad")
    append = pb.AppendEntries(prev_index=1, prev_term=0, commit_index=1)
    message = pb.RaftMessage(term=1000, append_entries=append, sender_address="b")

    recovered.receive("b", "d", message.SerializeToString())
    recovered.players["d"].round()

    assert (recovered.core("d").state, recovered.core("d").leader_id) == (FOLLOWER, "a")


def test_a_restarted_manager_remembers_its_generation_also_from_a_snapshot(recovered: Group) -> None:
    lead_alone(recovered)
    header, _ = recovered.core("a").begin_snapshot()

    recovered.crash("a")
    recovered.start("a")

    assert recovered.core("a").generation == header.generation == 1


def test_a_manager_is_superseded_only_by_a_higher_generation(recovered: Group) -> None:
    generation = recovered.core("b").generation

    recovered.core("b").observe_generation(generation)
    assert not recovered.core("b").was_removed

    recovered.core("b").observe_generation(generation + 1)
    assert recovered.core("b").was_removed
    assert recovered.core("b").was_superseded


def test_a_follower_of_the_new_group_tells_the_old_leader_that_it_is_superseded(recovered: Group) -> None:
    lead_alone(recovered)
    recovered.core("a").add_learner(pb.RaftMember(node_id="d", address="d"))
    recovered.talk("ad")
    recovered.change("a", pb.MembershipChange.ADD, "d")
    recovered.talk("ad")
    append = pb.AppendEntries(prev_index=1, prev_term=0, commit_index=1)
    message = pb.RaftMessage(term=1000, append_entries=append, sender_address="b")

    recovered.receive("b", "d", message.SerializeToString())
    recovered.players["d"].round()
    recovered.deliver("d", "b")

    assert recovered.core("b").was_superseded
