"""How agents move between managers until each has its share."""

import asyncio
import random
from types import SimpleNamespace
from typing import cast

import pytest

from swarmlet.manager.dispatcher.session import Session
from swarmlet.manager.dispatcher.session_balancer import balance_sessions, moves
from tests.sim.harness.world.clock import run_virtually


class Agent:
    users = 0
    node_id = ""


class Cluster:
    """How many sessions each manager has, by address; the leader's own by an empty one."""

    def __init__(self, **counts: int) -> None:
        self.held = {name.replace("leader", ""): [Agent() for _ in range(n)] for name, n in counts.items()}

    def settle(self) -> int:
        """Moves agents until nothing is to be moved; returns how many did."""
        rng, moved = random.Random(1), 0
        while found := moves(self.held, rng):
            assert len(found) <= max(5, 0.02 * sum(map(len, self.held.values())))
            for session, target in found:
                next(held for held in self.held.values() if any(each is session for each in held)).remove(
                    session
                )
                self.held[target].append(session)
            moved += len(found)
        return moved

    @property
    def counts(self) -> dict[str, int]:
        return {name or "leader": len(held) for name, held in self.held.items()}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param({"leader": 300}, {"leader": 300}, id="nobody else"),
        pytest.param({"leader": 300, "a": 0}, {"leader": 150, "a": 150}, id="one other"),
        pytest.param({"leader": 300, "a": 0, "b": 0}, {"leader": 0, "a": 150, "b": 150}, id="a new leader"),
        pytest.param({"leader": 0, "a": 300, "b": 0}, {"leader": 0, "a": 150, "b": 150}, id="one returns"),
        pytest.param({"leader": 0, "a": 160, "b": 140}, {"leader": 0, "a": 160, "b": 140}, id="nearly even"),
        pytest.param({"leader": 0, "a": 0}, {"leader": 0, "a": 0}, id="no agents"),
    ],
)
def test_agents_end_up_evenly_distributed_over_the_managers(
    before: dict[str, int], after: dict[str, int]
) -> None:
    cluster = Cluster(**before)

    cluster.settle()

    assert cluster.counts == pytest.approx(after, rel=0.2)
    assert cluster.settle() == 0


def test_an_agent_is_not_redirected_while_it_serves_logs_or_an_exec() -> None:
    cluster = Cluster(leader=20, a=0, b=0)
    used = cluster.held[""][3]
    used.users = 1

    cluster.settle()

    assert cluster.held[""] == [used]


def test_agents_that_can_reach_only_the_leader_are_redirected_only_once() -> None:
    sent: list[str] = []

    def a_session(node_id: str) -> Session:
        return cast(Session, SimpleNamespace(node_id=node_id, users=0, close=lambda _: sent.append(node_id)))

    async def come_back_each_time() -> None:
        held = {"": [a_session(f"w{number}") for number in range(20)], "a": [], "b": []}
        spreading = asyncio.create_task(balance_sessions(lambda: held, random.Random(1)))
        await asyncio.sleep(60.0)
        spreading.cancel()

    run_virtually(come_back_each_time)

    assert sorted(sent) == sorted({f"w{number}" for number in range(20)})


def test_one_balancing_round_spreads_agents_and_gives_no_manager_more_than_its_share() -> None:
    found = moves(Cluster(leader=4, a=1, b=1).held, random.Random(1))

    assert sorted(target for _, target in found) == ["a", "a", "b", "b"]
