"""The task of `service run`: what it is made of, how its start can fail, and that it ends with its call."""

import asyncio
import random

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.defaults import STOP_GRACE_PERIOD_NS
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.taskstate import UNDEPLOYED_PREFIX
from swarmlet.control.agents import TransientError
from swarmlet.control.operations import runs
from swarmlet.control.operations.runs import NO_NODE_SECONDS, Runs
from swarmlet.store.one_off import one_off_task
from swarmlet.util.task_set import cancel
from tests.builders import NOW, a_network, a_service, a_task
from tests.sim.harness.world.clock import run_virtually
from tests.unit.control.fakes import a_spec
from tests.unit.control.volumes import a_database, fixture_with
from tests.unit.store_fixture import StoreFixture

OUTPUTS = [pb.ExecOutput(started={}), pb.ExecOutput(stdout=b"hello"), pb.ExecOutput(exit_code=3)]


class Swarm(StoreFixture):
    """The test is the scheduler and the agent of the one-off task."""

    def __init__(self, *objects, level=FEATURE_LEVEL):
        fixture = fixture_with(*objects, level=level)
        super().__init__(fixture.store)
        self.agents = fixture.agents
        self.agents.answers = {node: [pb.AgentAnswer(exec=each) for each in OUTPUTS] for node in "ab"}
        self.runs = Runs(self.store, self.agents, CHECKS, now=lambda: NOW, rng=random.Random(1))

    @property
    def task(self):
        return next((task for task in self.store.view.tasks if task.one_off), None)

    async def call(self, **fields):
        async def requests():
            yield pb.RunTaskRequest(**{"reference": "db", **fields})
            yield pb.RunTaskRequest(input={"stdin": b"typed"})

        return [output async for output in self.runs.run(requests(), own_id="a")]

    async def begin(self, **fields):
        call = asyncio.create_task(self.call(**fields))
        await asyncio.sleep(0)
        await self.store.until(lambda: call.done() or self.task is not None)
        return call

    async def change(self, stored, **fields):
        kind = type(stored)
        await self.edit(kind, stored.id, lambda changed: changed.MergeFrom(kind(**fields)))

    async def run(self, **fields):
        call = await self.begin(**fields)
        await self.change(self.task, node_id=self.task.node_id or "a", status={"state": pb.TASK_STATE_READY})
        return await call


async def test_a_run_streams_to_the_client_and_has_logging_turned_off():
    swarm = Swarm(a_database())
    streams = {"tty": True, "stdin": True, "size": {"rows": 24}}

    assert await swarm.run(spec={"command": ["psql"], "user": "ann", **streams}) == OUTPUTS

    container = swarm.task.spec.container_spec
    assert (container.args, container.user) == (["psql"], "ann")
    assert (container.tty, container.open_stdin, container.mounts[0].read_only) == (True, True, False)
    assert 0 < container.stop_grace_period_ns < STOP_GRACE_PERIOD_NS
    assert swarm.task.spec.log_driver.name == "none"
    assert swarm.agents.asked == [
        ("a", pb.AgentCall(exec={"task_id": swarm.task.id, "spec": streams, "start": True}))
    ]
    assert swarm.agents.inputs == [pb.ExecInput(stdin=b"typed")]


async def test_read_only_data_applies_to_volumes_but_not_to_tmpfs():
    service = a_database()
    service.spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_TMPFS, target="/tmp")
    swarm = Swarm(service)

    await swarm.run(read_only_data=True)

    assert [mount.read_only for mount in swarm.task.spec.container_spec.mounts] == [True, False]


@pytest.mark.parametrize(
    ("request_", "place"),
    [
        ({"reference": "db.2"}, (2, "b")),
        ({"reference": "db.2", "node": "a"}, (2, "a")),
        ({"node": "b"}, (1, "b")),
    ],
)
async def test_the_task_goes_to_the_named_node_or_to_that_of_the_named_replica(request_, place):
    service = a_database()
    ended = a_task(service, 2, pb.TASK_STATE_FAILED, pb.TASK_STATE_SHUTDOWN, "a")
    swarm = Swarm(service, a_task(service, 2, node_id="b"), ended)

    await swarm.run(**request_)

    assert (swarm.task.slot, swarm.task.node_id) == place


@pytest.mark.parametrize(
    ("request_", "is_warned"),
    [
        ({}, True),
        ({"node": "b"}, False),
        ({"spec": {"command": ["sh"]}}, False),
        ({"entrypoint": ["sh"]}, False),
        ({"read_only_data": True}, False),
        ({"accepts_second_writer": True}, False),
    ],
)
async def test_running_the_default_command_on_the_data_of_a_live_replica_gets_a_warning(request_, is_warned):
    service = a_database()

    outputs = await Swarm(service, a_task(service, node_id="a")).run(**request_)

    assert [output.stderr.startswith(b"WARNING: without a command") for output in outputs] == (
        [False, True, False, False] if is_warned else [False] * 3
    )


async def test_a_supplied_spec_gets_its_networks_resolved_and_the_services_registry_login():
    service, network = a_service("db"), a_network("back", scope="swarm")
    service.spec.task_template.container_spec.pull_auth = b"login"
    deployed, undeployed = Swarm(service, network), Swarm(network)
    spec = a_spec("db", "postgres:18", task_template={"networks": [{"target": "back"}]})

    for swarm in (deployed, undeployed):
        await swarm.run(service_spec=spec)

    container = deployed.task.spec.container_spec
    assert (deployed.task.service_id, container.image, container.pull_auth) == (
        service.id,
        "postgres:18",
        b"login",
    )
    assert deployed.task.spec.networks[0].target == network.id
    assert undeployed.task.service_id.startswith(UNDEPLOYED_PREFIX)


def with_container(**fields):
    return {"service_spec": a_spec("db", task_template={"container_spec": fields})}


@pytest.mark.parametrize(
    ("request_", "level", "reason"),
    [
        ({"reference": ""}, FEATURE_LEVEL, "names a service"),
        ({"reference": "db.7"}, FEATURE_LEVEL, "no such service: db.7"),
        (with_container(image="Not An Image"), FEATURE_LEVEL, "not a valid repository"),
        (
            with_container(secrets=[{"secret_id": "x", "secret_name": "key", "file": {"name": "k"}}]),
            FEATURE_LEVEL,
            "not found",
        ),
    ],
)
async def test_a_refused_run_request_stores_nothing(request_, level, reason):
    swarm = Swarm(a_database(), level=level)

    with pytest.raises((InvalidArgument, NotFound, FailedPrecondition), match=reason):
        await swarm.call(**request_)

    assert swarm.task is None


@pytest.mark.parametrize(
    ("fields", "kind", "reason", "seconds"),
    [
        ({"desired_state": pb.TASK_STATE_SHUTDOWN}, TransientError, "stopped before it started", 0),
        ({"status": {"state": pb.TASK_STATE_REJECTED, "err": "no image"}}, FailedPrecondition, "no image", 0),
        ({"status": {"err": "no suitable node"}}, FailedPrecondition, "no suitable node", NO_NODE_SECONDS),
        (
            {"node_id": "b", "status": {"state": pb.TASK_STATE_ASSIGNED, "err": "x"}},
            TransientError,
            "b is down",
            600,
        ),
        ({"node_id": "b", "status": {"state": pb.TASK_STATE_READY}}, TransientError, "node b of task db", 0),
    ],
)
def test_a_task_that_will_not_start_ends_the_call_as_soon_as_that_is_certain(fields, kind, reason, seconds):
    async def story():
        swarm, loop = Swarm(a_service("db")), asyncio.get_running_loop()
        del swarm.agents.answers["b"]
        began, call = loop.time(), await swarm.begin()
        await swarm.change(swarm.task, **fields)
        if not (await asyncio.wait([call], timeout=600))[0]:
            await swarm.change(swarm.store.view.nodes.get("b"), status={"state": pb.NODE_STATE_DOWN})
        with pytest.raises(SwarmletError, match=reason) as failure:
            await asyncio.wait_for(call, 1)
        return failure.type, loop.time() - began

    assert run_virtually(story) == (kind, pytest.approx(seconds, abs=0.1))


@pytest.mark.parametrize(("error", "code"), [("executable file not found", 127), ("permission denied", 126)])
async def test_a_command_that_cannot_be_run_exits_with_126_or_127(error, code):
    swarm = Swarm(a_service("db"))
    call = await swarm.begin()

    await swarm.change(swarm.task, status={"state": pb.TASK_STATE_FAILED, "err": f'exec: "x": {error}'})

    started, said, ended = await call
    assert (started.started.task_id, error.encode() in said.stderr, ended.exit_code) == (
        swarm.task.id,
        True,
        code,
    )


async def test_the_number_of_concurrent_runs_is_limited(monkeypatch):
    monkeypatch.setattr(runs, "RUNS_MAX", 1)
    swarm = Swarm(a_service("db"))
    first = await swarm.begin()

    with pytest.raises(FailedPrecondition, match="are running already"):
        await swarm.call()

    await cancel(first)


def test_the_leader_removes_run_tasks_without_a_connected_client():
    service = a_service("db")
    replica, step = a_task(service), a_task(service, one_off=pb.ONE_OFF_PRE_START)
    inherited, late = (a_task(service, one_off=pb.ONE_OFF_RUN) for _ in range(2))

    async def story():
        swarm = Swarm(service, replica, step, inherited)

        async def removed():
            await asyncio.sleep(1)
            return {task.id for task in swarm.store.view.tasks if task.desired_state == pb.TASK_STATE_REMOVE}

        job, call = asyncio.create_task(swarm.runs.remove_abandoned()), await swarm.begin()
        assert await removed() == {inherited.id}
        await swarm.store.update(lambda transaction: transaction.create(late))
        assert await removed() == {inherited.id, late.id}
        await cancel(call)
        assert len(await removed() - {replica.id, step.id}) == 3
        await cancel(job)

    run_virtually(story)


async def test_a_run_reserves_a_gpu_but_a_pre_start_step_does_not():
    service = a_database()
    service.spec.task_template.resources.reservations.generic_resources.add(
        discrete={"kind": "gpu", "value": 1}
    )
    swarm = Swarm(service)

    await swarm.run()

    step = one_off_task(swarm.store.view, service, pb.ONE_OFF_PRE_START, "step", NOW)
    assert [len(task.spec.resources.reservations.generic_resources) for task in (swarm.task, step)] == [1, 0]
