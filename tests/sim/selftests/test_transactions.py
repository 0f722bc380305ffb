"""Simultaneous commands that must pass, what the search covers, and faults that it must notice."""

import asyncio
from unittest import mock

import pytest

from swarmlet.control.interface import OPERATIONS
from swarmlet.store.isolation import Ticket, TransactionQueue
from swarmlet.store.store import Store
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.runs.search import play
from tests.sim.harness.transactions.requests import Command
from tests.sim.harness.transactions.run import transaction_schedule
from tests.sim.harness.transactions.topics import COMMANDS, NOT_COVERED, TOPICS


def test_every_writing_operation_is_either_covered_or_listed_with_a_reason():
    covered = [command.operation for command in COMMANDS.values() if isinstance(command, Command)]
    writing = [operation.name for operation in OPERATIONS if operation.is_change]

    assert sorted([*set(covered), *NOT_COVERED]) == sorted(writing)
    assert len(COMMANDS) == sum(len(topic.commands) for topic in TOPICS.values())


@pytest.mark.parametrize("seed", range(len(TOPICS)), ids=TOPICS)
def test_random_concurrent_commands_are_serializable(seed):
    assert play(transaction_schedule(seed)).violations == []


@pytest.mark.parametrize(
    ("fault", "first"),
    [
        (mock.patch.object(Ticket, "invalidates", lambda *_: False), {}),
        (mock.patch.object(TransactionQueue, "doubt", lambda *_: None), {"cancel_seconds": 0.03}),
    ],
    ids=["no isolation", "cancelled writes are forgotten"],
)
def test_the_transaction_check_detects_a_fault_injected_into_the_store(fault, first):
    steps = (
        Step(0.0, "command", {"name": "publish 8001", "via": "m0", **first}),
        Step(0.08, "command", {"name": "publish 8001 too", "via": "m1"}),
    )
    schedule = Schedule("transactions", 0, 0.1, {"topic": "ports", "sync_seconds": 0.3}, steps)

    with fault:
        assert "no serial order" in "".join(play(schedule).violations)
    assert play(schedule).violations == []


def test_the_transaction_check_detects_a_command_blocked_by_another():
    steps = (
        Step(0.0, "command", {"name": "publish 8001", "via": "m0"}),
        Step(0.08, "command", {"name": "publish 8001 too", "via": "m1"}),
    )
    schedule = Schedule("transactions", 0, 0.1, {"topic": "ports", "sync_seconds": 0.3}, steps)
    wait_for_turn = Store._wait_for_turn

    async def hang(store, ticket):
        await (wait_for_turn(store, ticket) if ticket.is_batch else asyncio.Event().wait())

    with mock.patch.object(Store, "_wait_for_turn", hang):
        assert "gets no response" in "".join(play(schedule).violations)
