"""When a write is done, refused, or left open."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.store.store import Transaction
from tests.unit.control.fakes import make_fixture


def refuse(_transaction: Transaction) -> None:
    raise NotFound("not there")


@pytest.mark.parametrize("error", [NotLeader("two:2377"), Unavailable("later"), UnknownOutcome("perhaps")])
async def test_what_agreement_says_is_passed_on_without_asking_again(error: SwarmletError) -> None:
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


async def test_a_refusal_stands_when_the_state_was_the_newest() -> None:
    fixture = make_fixture()

    with pytest.raises(NotFound, match="not there"):
        await fixture.control._commit("once", refuse)

    assert fixture.consensus.barriers == 1


@pytest.mark.parametrize("change", [refuse, lambda t: None], ids=["refused", "changes nothing"])
async def test_a_manager_that_no_longer_leads_decides_nothing(change: Callable[[Transaction], None]) -> None:
    fixture = make_fixture()

    async def barrier() -> None:
        raise NotLeader("two:2377")

    fixture.consensus.barrier = barrier  # type: ignore[method-assign]

    with pytest.raises(NotLeader):
        await fixture.control._commit("once", change)


async def test_the_index_of_a_write_is_where_it_was_done() -> None:
    fixture = make_fixture()

    first = await fixture.control._commit("first", lambda t: t.create(pb.Config(id="a")))
    await fixture.control._commit("second", lambda t: t.create(pb.Config(id="b")))

    assert await fixture.control._commit("first", refuse) == first
    assert await fixture.control._commit("nothing", lambda t: None) == fixture.store.applied_index


async def test_what_changed_nothing_is_asked_again_of_the_newest_state() -> None:
    fixture = make_fixture()

    async def barrier() -> None:
        await fixture.store.update(lambda t: t.create(pb.Config(id="others")))

    def refuse_beside_others(transaction: Transaction) -> None:
        if transaction.get(pb.Config, "others") is not None:
            refuse(transaction)

    fixture.consensus.barrier = barrier  # type: ignore[method-assign]

    with pytest.raises(NotFound):
        await fixture.control._commit("once", refuse_beside_others)


async def test_a_change_needs_no_barrier() -> None:
    fixture = make_fixture()

    await fixture.control._commit("once", lambda t: t.create(pb.Config(id="c")))

    assert fixture.consensus.barriers == 0
