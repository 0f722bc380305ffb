"""What control refuses of canaries, pre_start and one-off tasks, and where such a task goes."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.store.one_off import one_off_task, place
from tests.builders import NOW, a_secret, a_service, a_task
from tests.unit.control.fakes import a_spec, created
from tests.unit.control.one_off_tasks import run
from tests.unit.control.volumes import a_database, a_host, fixture_with

MIGRATE = {"steps": [{"args": ["migrate"]}]}


def placed(fixture, service, node_id=""):
    task = one_off_task(fixture.store.view, service, pb.ONE_OFF_RUN, "once", NOW)
    place(fixture.store.view, service, task, node_id)
    return task


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"canary": {"wait_ns": 1}}, "needs update-canary"),
        ({"canary": {"tasks": 1, "wait_ns": -1}}, "between 0 and 365 days"),
        ({"pre_start": {"timeout_ns": 1}}, "needs a pre_start step"),
        ({"pre_start": {"steps": [{"user": "root"}]}}, "step 1 needs a command or an image"),
        ({"pre_start": {"steps": [{"image": "Not An Image"}]}}, "not a valid repository"),
        ({"pre_start": {"steps": [{"args": ["a"]}] * 33}}, "at most 32 steps"),
        ({"pre_start": MIGRATE, "mode": {"global_job": {}}}, "jobs have no rollouts"),
    ],
)
async def test_invalid_canary_and_pre_start_settings_are_refused(fields, reason):
    with pytest.raises(InvalidArgument, match=reason):
        await created(fixture_with(level=FEATURE_LEVEL), a_spec(**fields))


async def test_one_off_tasks_get_no_privileges_that_the_cluster_does_not_allow():
    fixture = fixture_with(a_service("db"), level=FEATURE_LEVEL)

    with pytest.raises(FailedPrecondition, match="does not allow"):
        await created(fixture, a_spec(pre_start={"steps": [{"args": ["a"], "privileged": True}]}))
    with pytest.raises(FailedPrecondition, match="does not allow"):
        await run(fixture, reference="db", spec=pb.ExecSpec(privileged=True))


async def test_the_stable_revision_keeps_its_secrets_and_hides_its_credentials():
    secret, web = a_secret("key"), a_service("web")
    web.gate.stage = pb.ROLLOUT_STAGE_PRE_START
    web.gate.stable.spec.container_spec.secrets.add(secret_id=secret.id, secret_name="key")
    web.gate.stable.spec.container_spec.pull_auth = b"password"
    fixture = fixture_with(secret, web, level=FEATURE_LEVEL)

    await fixture.control.remove_secret(pb.RemoveSecretRequest(secret_id="key"))

    assert fixture.store.view.secrets.get(secret.id).spec == secret.spec
    shown = await fixture.control.get_service(pb.GetServiceRequest(reference="web"))
    assert b"password" not in shown.SerializeToString()


def test_a_one_off_task_goes_to_the_running_task_or_else_to_the_volume():
    database = a_database()
    running = a_task(database, slot=1, node_id="b")
    running.running_since.FromDatetime(NOW)

    assert placed(fixture_with(database, running), database).node_id == "b"
    assert placed(fixture_with(database), database).node_id == "a"
    with pytest.raises(FailedPrecondition, match="its volume data is on a, c"):
        placed(fixture_with(database, a_host("c", "data")), database)


def test_a_one_off_task_with_a_pinned_volume_gets_a_constraint_instead_of_a_node():
    database = a_database(pin_volumes=True)

    task = placed(fixture_with(database), database, "b")

    assert (task.node_id, list(task.spec.placement.constraints)) == ("", ["node.id==b"])
