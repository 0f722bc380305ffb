"""A new leader knows how long the cluster had no leader."""

import asyncio
from collections import deque
from datetime import timedelta
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.node.manager import leader_contact
from swarmlet.util.task_set import cancel
from tests.builders import NOW, a_cluster, make_store

SECOND = timedelta(seconds=1)


@pytest.fixture
def outages_in(tmp_path, monkeypatch):
    """Runs a manager through states (second, leader, term); the file is kept from one call to the next.

    Only the wall clock follows the states, unless `is_suspended` makes that time really pass.
    """
    monkeypatch.setattr(leader_contact, "INTERVAL_SECONDS", 0)
    cluster = a_cluster()
    cluster.notifications.url = "https://example.test/"

    async def run(*states, is_suspended=False):
        raft, remaining, ended, outages = (
            SimpleNamespace(node_id="self"),
            list(states),
            asyncio.Event(),
            deque(),
        )

        def advance():
            raft.second, leader, raft.term = remaining.pop(0)
            raft.leader = leader and pb.RaftMember(node_id="self" if leader == "elected" else leader)
            raft.is_leader = leader == "self"

        async def leadership(seen):
            if not remaining:
                ended.set()
                await asyncio.Future()
            advance()
            return seen

        raft.leadership = leadership
        advance()
        if is_suspended:
            monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: raft.second)
        recording = leader_contact.record_outages(
            tmp_path / "contact", raft, make_store(cluster), lambda: NOW + raft.second * SECOND, outages
        )
        task = asyncio.create_task(recording)
        await ended.wait()
        await cancel(task)
        return [((start - NOW) / SECOND, (end - NOW) / SECOND) for start, end in outages]

    return run


async def test_a_long_time_without_a_leader_counts_as_an_outage_but_an_election_does_not(outages_in):
    states = [
        (0, "other", 1),
        (1, None, 1),
        (3, "self", 2),
        (5, None, 2),
        (59, "elected", 3),
        (60, "self", 3),
    ]

    assert await outages_in(*states) == [(3, 60)]


async def test_the_start_of_an_outage_survives_a_restart(outages_in):
    assert await outages_in((0, "other", 1), (2, "other", 1)) == []
    assert await outages_in((500, None, 1), (501, "self", 2)) == [(2, 501)]


async def test_a_manager_that_was_down_while_others_led_reports_no_outage(outages_in):
    assert await outages_in((0, "other", 1), (1, None, 1), (500, "other", 1), (501, "self", 2)) == []


async def test_setting_the_clock_forward_is_not_an_outage(outages_in):
    assert await outages_in((0, "self", 1), (3600, "self", 1), (3602, "self", 1)) == []


async def test_a_suspended_leader_that_was_not_replaced_reports_the_suspension_as_an_outage(outages_in):
    assert await outages_in((0, "self", 1), (60, "self", 1), (62, "self", 1), is_suspended=True) == [(0, 60)]


async def test_a_suspended_follower_reports_no_outage(outages_in):
    assert await outages_in((0, "other", 1), (60, "other", 1), is_suspended=True) == []
