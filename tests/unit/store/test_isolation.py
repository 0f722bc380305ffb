"""Transactions act as if they had run in turn, whatever they read, and wait only for what concerns them."""

import asyncio
import inspect

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotLeader, Unavailable, UnknownOutcome
from swarmlet.store.history import History
from swarmlet.store.tables import Table
from tests.builders import HeldProposer, a_config, a_node, a_service, a_task, make_store

TASK = a_task(a_service(id="web"), id="task", node_id="one")
READS = {
    "__len__": lambda view: len(view.tasks),
    "__iter__": lambda view: list(view.tasks),
    "get": lambda view: view.tasks.get("task"),
    "by_id_prefix": lambda view: view.tasks.by_id_prefix("ta"),
    "find": lambda view: view.tasks.find("node", "one"),
    "find_ids": lambda view: view.tasks.find_ids("node", "one"),
    "count": lambda view: view.tasks.count("node", "two"),
    "has": lambda view: view.tasks.has("node", "two", "task"),
    "index_keys": lambda view: view.tasks.index_keys("node"),
    "revision": lambda view: view.tasks.revision("node", "one"),
    "by_name": lambda view: view.services.by_name("web"),
    "is_spec_of": lambda view: view.services.is_spec_of(pb.Service(id="web"), 1),
    "revisions_of": lambda view: view.history.revisions_of("web"),
    "newest_revision_of": lambda view: view.history.newest_revision_of("web"),
    "has_revisions": lambda view: view.history.has_revisions("web"),
    "refers_to": lambda view: view.history.refers_to("secret"),
    "service_ids": lambda view: view.history.service_ids(),
}
NOT_READS = {
    *("__init__", "put", "remove", "exchange", "forget_some", "indexes_unlike", "snapshot"),
    *("apply", "add_record", "add_revision", "edit_placements"),
    *("keys", "read_keys", "name_taken"),
    # The audit log is for people: no check may depend on it.
    "records_after",
}


def held_store(*objects):
    store = make_store(*objects)
    store.attach(proposer := HeldProposer(store))
    return store, proposer


def start(store, change):
    return asyncio.create_task(store.update(change))


def start_batch(store, change):
    return asyncio.create_task(store.batch([change]))


def only_config(name):
    """A change with a rule that spans objects: there is at most one config."""

    def change(tx):
        for other in tx.view.configs:
            raise FailedPrecondition(f"there is {other.spec.name}")
        tx.create(a_config(name))

    return change


def config_names(store):
    return [config.spec.name for config in store.view.configs]


def move_and_rename(tx):
    with tx.edit(tx.get(pb.Task, "task")) as task:
        task.node_id = "two"
    with tx.edit(tx.get(pb.Service, "web")) as service:
        service.spec.name = "other"


def test_every_method_of_tables_and_history_is_classified_as_reading_or_not():
    methods = (
        name for cls in (Table, History) for name, value in vars(cls).items() if inspect.isfunction(value)
    )

    assert {name for name in methods if not name.startswith("_") or name.endswith("__")} == {
        *READS,
        *NOT_READS,
    }


@pytest.mark.parametrize("read", READS.values(), ids=READS)
async def test_a_transaction_is_retried_after_a_proposed_write_to_data_that_it_read(read):
    store, proposer = held_store(a_node(id="one"), a_node(id="two"), a_service("web", id="web"), TASK)
    indexes = []

    def change(tx):
        read(store.view)
        indexes.append(store.applied_index)
        tx.create(a_config())

    writes = [start(store, move_and_rename), start(store, change)]

    assert await proposer.commit_all() == [1, 1]
    assert indexes == [1, 2]
    await asyncio.gather(*writes)


@pytest.mark.parametrize("first", [start, start_batch])
async def test_the_loser_of_a_write_race_gets_the_same_error_as_if_it_had_run_afterwards(first):
    store, proposer = held_store()
    winner, loser = first(store, only_config("a")), start(store, only_config("b"))

    await proposer.commit_all()

    await winner
    with pytest.raises(FailedPrecondition, match="there is a"):
        await loser


async def test_a_batch_sees_a_proposed_update():
    store, proposer = held_store()

    def unit(tx):
        if not len(tx.view.configs):
            tx.create(a_config("b"))

    writes = [start(store, only_config("a")), start_batch(store, unit)]

    await proposer.commit_all()

    assert await asyncio.gather(*writes) == [None, 0]


async def test_unrelated_writes_share_a_sync_even_while_another_write_waits():
    store, proposer = held_store()
    writes = [start(store, only_config("a")), start(store, only_config("b"))]
    writes += [start(store, lambda tx, name=name: tx.create(a_service(name))) for name in "cdef"]

    assert await proposer.commit_all() == [5]
    await asyncio.gather(*writes, return_exceptions=True)


async def test_batches_do_not_wait_for_each_other():
    store, proposer = held_store()
    batches = [start_batch(store, only_config(name)) for name in "ab"]

    assert await proposer.commit_all() == [2]
    await asyncio.gather(*batches)


async def test_writes_wait_behind_a_waiting_reader_so_that_it_cannot_starve():
    store, proposer = held_store()

    def add_task(tx):
        tx.create(a_task(a_service()))

    def count_tasks(tx):
        tx.create(a_config(str(len(tx.view.tasks))))

    writes = [start_batch(store, add_task), start(store, count_tasks), start_batch(store, add_task)]

    assert await proposer.commit_all() == [1, 2]
    assert config_names(store) == ["1"]
    await asyncio.gather(*writes)


async def test_each_of_many_writers_of_one_object_runs_twice_and_none_fails():
    store, proposer = held_store(a_service(id="web", replicas=0))

    def add_replica(tx):
        with tx.edit(tx.get(pb.Service, "web")) as service:
            service.spec.mode.replicated.replicas += 1

    writes = [start(store, add_replica) for _ in range(100)]

    await proposer.commit_all()

    await asyncio.gather(*writes)
    assert (store.view.services.get("web").spec.mode.replicated.replicas, store.conflicts) == (100, 99)


async def test_a_cancelled_waiter_blocks_no_other_writer():
    store, proposer = held_store()
    writes = [start(store, only_config("a")), start(store, only_config("b"))]
    writes.append(start(store, lambda tx: tx.create(a_config("c"))))
    await proposer.until_idle()

    writes.pop(1).cancel()

    assert await proposer.commit_all() == [2]
    await asyncio.gather(*writes)


@pytest.mark.parametrize("error", [NotLeader(), Unavailable("discarded")])
async def test_no_transaction_is_refused_because_of_a_proposed_write_that_later_fails(error):
    store, proposer = held_store()
    failing, waiting = start(store, only_config("a")), start(store, only_config("b"))
    await proposer.until_idle()

    proposer.held.pop()[1].set_exception(error)
    await proposer.commit_all()

    assert await asyncio.gather(failing, waiting, return_exceptions=True) == [error, None]
    assert config_names(store) == ["b"]


@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "unknown outcome"])
@pytest.mark.parametrize(("is_applied", "names"), [(True, ["a"]), (False, ["b"])], ids=["applied", "lost"])
async def test_a_write_with_an_unknown_outcome_stays_pending_until_a_later_entry_settles_it(
    is_cancelled, is_applied, names
):
    store, proposer = held_store()
    abandoned = start(store, only_config("a"))
    await proposer.until_idle()
    if is_cancelled:
        abandoned.cancel()
    else:
        proposer.held[0][1].set_exception(UnknownOutcome("no confirmation"))
    await asyncio.gather(abandoned, return_exceptions=True)
    if not is_applied:
        proposer.held.clear()

    later = start(store, only_config("b"))
    await proposer.commit_all()

    await asyncio.gather(later, return_exceptions=True)
    assert config_names(store) == names
    assert not store._queue.in_doubt


async def test_a_write_blocked_by_one_with_an_unknown_outcome_fails_with_a_definite_outcome():
    store, proposer = held_store()
    writes = [start(store, only_config("a")), start(store, only_config("b"))]

    for _ in writes:
        await proposer.until_idle()
        proposer.held[-1][1].set_exception(UnknownOutcome("no confirmation"))

    errors = await asyncio.gather(*writes, return_exceptions=True)
    assert [type(error) for error in errors] == [UnknownOutcome, Unavailable]
