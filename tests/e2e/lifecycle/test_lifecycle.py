"""Changes of the managers keep the quorum, and a wrong address is undone by correcting the flag."""

import asyncio
import sys

import pytest

from swarmlet.api.errors import FailedPrecondition
from tests.e2e.lifecycle.daemons import MANAGER, WORKER, swarm_of
from tests.e2e.lifecycle.search import play


@pytest.mark.parametrize("managers", ["a", "ab", "abc"])
async def test_a_mistyped_address_is_undone_by_correcting_the_flag(managers):
    async with swarm_of(managers, "w") as daemons:
        await daemons.mistype_address(managers[-1])

        await daemons.check_each_leader()


async def test_one_manager_stays_if_all_are_demoted_at_once():
    async with swarm_of("ab") as daemons:
        demotions = (daemons.set_role(name, WORKER) for name in "ab")

        errors = await asyncio.gather(*demotions, return_exceptions=True)

        (refusal,) = filter(None, errors)
        # Both requests go to a. Once that has handed over, the new leader takes no more changes from it.
        assert isinstance(refusal, FailedPrecondition) or "not a swarm manager any more" in str(refusal)
        await daemons.until_settled()
        assert sum(daemons.manager(name) is not None for name in "ab") == 1


@pytest.mark.parametrize("is_removed", [False, True], ids=["renews its certificate", "is removed"])
async def test_a_node_that_is_demoted_just_before_it_gets_its_vote_stays_until_it_has_lost_it(
    is_removed, monkeypatch
):
    async with swarm_of("a", "b") as daemons:
        changes = daemons.manager("a").raft._changes
        probe, has_answered, may_vote = changes.probe, asyncio.Event(), asyncio.Event()

        async def probe_and_wait(managers):
            answered = await probe(managers)
            if daemons.ids["b"] in managers:
                has_answered.set()
                await may_vote.wait()
            return answered

        monkeypatch.setattr(changes, "probe", probe_and_wait)
        await daemons.set_role("b", MANAGER)
        await has_answered.wait()
        await daemons.set_role("b", WORKER)

        if is_removed:
            with pytest.raises(FailedPrecondition, match="member of the raft cluster"):
                await daemons.remove("b")
        else:
            swarm = daemons.running["b"].swarm
            await swarm._renewer.renew()
            assert swarm.identity.role == MANAGER

        may_vote.set()
        await daemons.until_settled()


@pytest.mark.parametrize("hosts", [("0.0.0.0", "[::1]"), ("[::]", "127.0.0.1")])
async def test_a_manager_that_listens_on_all_addresses_is_joined_in_either_family(hosts):
    async with swarm_of("a", "w", hosts=hosts) as daemons:
        assert daemons.running["w"].swarm.is_connected


@pytest.mark.parametrize("seed", [*(pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 1)), 2])
async def test_random_membership_changes_keep_the_quorum(seed):
    log = []
    try:
        await play(seed, log)
    finally:
        sys.stdout.write("\n".join(log))
