"""When followers hear that an entry is committed: with the next entries, or a moment later."""

from collections.abc import Iterator

import pytest

from swarmlet.api import pb
from swarmlet.raft.leader import COMMIT_NOTIFY_SECONDS
from tests.sim.harness.raft.scripted import Group, scripted


@pytest.fixture
def group() -> Iterator[Group]:
    with scripted("abc") as group:
        group.elect("a", "bc")
        group.talk("abc")
        group.lose()
        yield group


def told(group: Group) -> list[int]:
    """The commit indexes on their way from a to b."""
    messages = [pb.RaftMessage.FromString(data) for data in group.posted["a", "b"]]
    return [message.append_entries.commit_index for message in messages]


def commit_one(group: Group) -> int:
    """Has an entry committed by a and b; returns its index."""
    response = group.propose("a", b"1")
    group.players["a"].round()
    group.deliver("a", "b")
    group.deliver("b", "a")
    assert response.acknowledged
    return group.core("a").commit_index


def test_the_commit_index_is_sent_with_the_next_entries(group: Group) -> None:
    index = commit_one(group)
    group.players["a"].round()

    assert told(group) == []
    group.propose("a", b"2")
    group.players["a"].round()
    assert told(group) == [index]


def test_the_commit_index_is_sent_alone_after_a_delay_if_no_entries_follow(group: Group) -> None:
    index = commit_one(group)
    leader = group.core("a")
    assert leader.deadline() <= leader.now() + COMMIT_NOTIFY_SECONDS, "the driver wakes for it"

    group.pass_time(COMMIT_NOTIFY_SECONDS)
    group.players["a"].round()

    assert told(group) == [index]
    assert leader.deadline() > leader.now() + COMMIT_NOTIFY_SECONDS, "once is enough"
