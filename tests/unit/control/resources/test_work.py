"""Command records: superseding a command, the restart lease, and the list of unfinished commands."""

import asyncio
import re
from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, Superseded
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.control.resources import work as records
from swarmlet.monitoring.problems.work import UNRECORDED_SECONDS, WorkProblems
from swarmlet.rules.commands.records import LEASE_SECONDS, RESUME_SECONDS
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_cluster, a_node
from tests.unit.control.fakes import a_spec, make_fixture
from tests.unit.store_fixture import StoreFixture

FINISHED, FAILED, INTERRUPTED = pb.WORK_STATE_FINISHED, pb.WORK_STATE_FAILED, pb.WORK_STATE_INTERRUPTED


class Swarm(StoreFixture):
    def __init__(self, *objects, level=FEATURE_LEVEL):
        nodes = (a_node(name, id=name) for name in ("one", "two"))
        self.fixture = make_fixture(a_cluster(feature_level=level), *nodes, *objects)
        super().__init__(self.fixture.store)
        self.now = NOW
        self.fixture.control.now = lambda: self.now
        self.control = self.fixture.control.by(pb.Author(kind="user", name="ann"))

    def wait(self, seconds):
        self.now += timedelta(seconds=seconds)

    async def start(self, name="stack shop", kind="stack deploy", **fields):
        """Returns the request of a command that starts now."""
        self.wait(1)
        seen = await self.control.get_work(pb.GetWorkRequest(name=name))
        spec = pb.WorkSpec(name=name, kind=kind, command=f"swarmlet {kind}", **fields)
        return pb.BeginWorkRequest(spec=spec, seen_id=seen.work.id, started_at=seen.time)

    async def begin(self, *words, **fields):
        return (await self.control.begin_work(await self.start(*words, **fields))).id

    async def reboot(self, *node_ids):
        return await self.begin(f"the reboot of {node_ids}", "node reboot", node_ids=node_ids)

    async def update(self, work_id, **fields):
        return (await self.control.update_work(pb.UpdateWorkRequest(id=work_id, **fields))).obstacle

    async def create(self, name, work_id=""):
        await self.control.create_service(pb.CreateServiceRequest(spec=a_spec(name), work_id=work_id))

    def advice(self, holding="To finish it, run"):
        """The commands that follow these words in the remedies."""
        found = WorkProblems()
        for each in self.view.all_objects():
            found.apply(pb.WatchEvent(object=wrap(each)))
        return re.findall(
            f'{holding} "(.*?)"', " ".join(p.advice for p in found.problems(self.now.timestamp()))
        )

    def pipeline(self):
        """From now on, all tasks build their transactions before the first of those is applied."""
        proposer = self.fixture.store._proposer
        propose = proposer.propose

        async def later(data):
            for _ in range(10):
                await asyncio.sleep(0)
            return await propose(data)

        proposer.propose = later


async def test_a_write_is_refused_if_its_command_is_superseded_by_an_entry_not_yet_applied():
    swarm = Swarm()
    older, newer = await swarm.begin(), await swarm.start(kind="stack rm")
    swarm.pipeline()

    _, refusal = await asyncio.gather(
        swarm.control.begin_work(newer), swarm.create("web", older), return_exceptions=True
    )

    assert isinstance(refusal, Superseded) and '"stack rm" by user:ann' in str(refusal)
    assert not swarm.view.services
    await swarm.create("without-token")


async def test_the_command_that_started_later_wins_whichever_registers_first():
    swarm = Swarm()
    first, second, third = [await swarm.start() for _ in range(3)]
    await swarm.control.begin_work(second)

    with pytest.raises(Superseded):
        await swarm.control.begin_work(first)
    await swarm.control.begin_work(third)


async def test_a_command_record_from_a_clock_that_was_ahead_blocks_no_other_command():
    swarm = Swarm()
    await swarm.begin()
    swarm.wait(-3600)

    assert await swarm.begin()


async def test_only_one_of_two_concurrent_commands_gets_the_restart_lease():
    swarm = Swarm()
    first, second = await swarm.reboot("one"), await swarm.reboot("two")
    swarm.pipeline()

    obstacles = await asyncio.gather(swarm.update(first, turn="one"), swarm.update(second, turn="two"))

    assert obstacles == ["", 'it is the turn of one, for "node reboot" by user:ann']


async def test_the_restart_lease_of_an_interrupted_command_expires():
    swarm = Swarm()
    first, second = await swarm.reboot("one"), await swarm.reboot("two")
    await swarm.update(first, turn="one")
    await swarm.update(first, state=INTERRUPTED)

    assert await swarm.update(second, turn="two")
    swarm.wait(LEASE_SECONDS)
    assert not await swarm.update(second, turn="two")
    assert swarm.advice() == ["swarmlet node reboot"]


async def test_a_command_with_overlapping_nodes_supersedes_one_whose_lease_has_expired():
    swarm = Swarm()
    sleeper = await swarm.reboot("one")
    swarm.wait(LEASE_SECONDS)
    rival = await swarm.reboot("one", "two")

    await swarm.update(rival, turn="one")

    assert swarm.advice() == []
    with pytest.raises(Superseded):
        await swarm.update(sleeper, turn="one")


@pytest.mark.parametrize(("is_partial", "end"), [(True, FINISHED), (False, FAILED)])
async def test_an_interrupted_deploy_stays_listed_after_a_partial_or_failed_command(is_partial, end):
    swarm = Swarm()
    await swarm.update(await swarm.begin(), state=INTERRUPTED)

    await swarm.update(await swarm.begin(kind="compose stop", is_partial=is_partial), state=end)

    assert swarm.advice() == ["swarmlet stack deploy"]
    await swarm.update(await swarm.begin(kind="stack rm"), state=FINISHED)
    assert swarm.advice() == []


async def test_a_failed_command_is_listed_only_if_it_changed_something():
    swarm = Swarm()
    await swarm.update(await swarm.begin(), state=FAILED)
    assert swarm.advice() == []

    await swarm.create("web", work_id := await swarm.begin())
    await swarm.update(work_id, state=FAILED)

    assert swarm.advice() == ["swarmlet stack deploy"]


async def test_only_unfinished_stack_commands_are_listed_for_more_than_a_day():
    swarm = Swarm()
    await swarm.begin(), await swarm.begin("host new", "node add")
    assert swarm.advice() == []

    swarm.wait(RESUME_SECONDS)
    assert len(swarm.advice()) == 2
    swarm.wait(LEASE_SECONDS + 1)
    assert swarm.advice() == ["swarmlet stack deploy"]


def test_an_upgrade_label_left_by_an_older_client_is_listed_as_unfinished():
    swarm = Swarm(a_node("old", id="old", labels={"swarmlet.upgrade": "active"}))

    swarm.wait(UNRECORDED_SECONDS + 1)

    assert swarm.advice() == ["swarmlet node upgrade old"]


async def test_command_records_are_bounded_and_finished_ones_are_evicted_first(monkeypatch):
    monkeypatch.setattr(records, "RECORDS_MAX", 2)
    swarm = Swarm()
    await swarm.begin("a")
    await swarm.update(await swarm.begin("b"), state=FINISHED)

    await swarm.begin("c")
    assert [each.spec.name for each in swarm.view.work] == ["a", "c"]
    await swarm.begin("d")
    assert [each.spec.name for each in swarm.view.work] == ["c", "d"]
    with pytest.raises(InvalidArgument):
        await swarm.begin("x" * records.SPEC_BYTES_MAX)


async def test_records_are_in_snapshots_and_not_in_the_audit_log():
    swarm, other = Swarm(), Swarm()
    await swarm.update(await swarm.begin())

    other.fixture.store.restore(9, b"".join(swarm.fixture.store.snapshot()))

    assert [*other.view.work] == [*swarm.view.work] != []
    assert not any(part.records for part in swarm.view.history.snapshot())


@pytest.mark.parametrize(
    ("state", "ways_back"),
    [(pb.WORK_STATE_FAILED, ["swarmlet compose -p shop rollback"]), (pb.WORK_STATE_INTERRUPTED, [])],
)
async def test_rollback_is_advised_after_a_failed_deploy_but_not_an_interrupted_one(state, ways_back):
    swarm = Swarm()
    work_id = await swarm.begin(kind="compose up")
    await swarm.create("web", work_id)

    await swarm.update(work_id, state=state)

    assert swarm.advice("go back with") == ways_back
