"""Committing a write: its index, its errors, and when it needs a barrier."""

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.store.store import Transaction
from tests.unit.control.fakes import make_fixture


def refuse(_transaction: Transaction) -> None:
    raise NotFound("not there")


@pytest.mark.parametrize("error", [NotLeader("two:2377"), Unavailable("later"), UnknownOutcome("perhaps")])
async def test_a_consensus_error_is_raised_without_a_retry(error: SwarmletError) -> None:
    class Failing:
        proposals = 0

        async def propose(self, data: bytes) -> object:
            self.proposals += 1
            raise error

    fixture, proposer = make_fixture(), Failing()
    fixture.store.attach(proposer)

    with pytest.raises(type(error)):
        await fixture.control._commit("once", lambda t: t.create(pb.Config(id="c")))

    assert (proposer.proposals, fixture.consensus.barriers) == (1, 0)


async def test_a_refused_write_is_confirmed_by_one_barrier() -> None:
    fixture = make_fixture()

    with pytest.raises(NotFound, match="not there"):
        await fixture.control._commit("once", refuse)

    assert fixture.consensus.barriers == 1


@pytest.mark.parametrize("change", [refuse, lambda t: None], ids=["refused", "changes nothing"])
async def test_a_deposed_leader_raises_not_leader_for_refused_and_empty_writes(
    change: Callable[[Transaction], None],
) -> None:
    fixture = make_fixture()

    async def barrier() -> None:
        raise NotLeader("two:2377")

    fixture.consensus.barrier = barrier  # type: ignore[method-assign]

    with pytest.raises(NotLeader):
        await fixture.control._commit("once", change)


async def test_a_repeated_write_returns_its_first_index_and_an_empty_one_the_applied_index() -> None:
    fixture = make_fixture()

    first = await fixture.control._commit("first", lambda t: t.create(pb.Config(id="a")))
    await fixture.control._commit("second", lambda t: t.create(pb.Config(id="b")))

    assert await fixture.control._commit("first", refuse) == first
    assert await fixture.control._commit("nothing", lambda t: None) == fixture.store.applied_index


async def test_an_empty_write_is_evaluated_again_after_a_barrier() -> None:
    fixture = make_fixture()

    async def barrier() -> None:
        await fixture.store.update(lambda t: t.create(pb.Config(id="others")))

    def refuse_beside_others(transaction: Transaction) -> None:
        if transaction.get(pb.Config, "others") is not None:
            refuse(transaction)

    fixture.consensus.barrier = barrier  # type: ignore[method-assign]

    with pytest.raises(NotFound):
        await fixture.control._commit("once", refuse_beside_others)


async def test_a_write_that_changes_the_state_needs_no_barrier() -> None:
    fixture = make_fixture()

    await fixture.control._commit("once", lambda t: t.create(pb.Config(id="c")))

    assert fixture.consensus.barriers == 0
