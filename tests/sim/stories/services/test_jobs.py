"""Which changes run a job, with the real commands."""

import base64
import json

import yaml

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import behave, compose, run
from tests.simulated import Behaviour

CREATE = "service create --no-resolve-image --name job --mode replicated-job"
SUCCESS = Behaviour(run_seconds=2.0, exit_code=0)


def log_in(operator, password):
    auths = {"registry.invalid": {"auth": base64.b64encode(f"ci:{password}".encode()).decode()}}
    (operator._directory / "config.json").write_text(json.dumps({"auths": auths}))


def completions(operator):
    return sum(task.status.state == pb.TASK_STATE_COMPLETE for task in operator._view.tasks)


@story(on_workers, {"key": "old", "runs": 1}, {"key": "new", "runs": 2})
async def test_a_deployment_repeats_a_job_for_new_secret_data_but_not_for_a_new_login(operator):
    behave(operator, lambda _: SUCCESS)
    job = {"image": "registry.invalid/ok:1", "secrets": ["key"], "deploy": {"mode": "replicated-job"}}
    project = {"services": {"job": job}, "secrets": {"key": {"file": "key.txt"}}}
    (operator._directory / "compose.yaml").write_text(yaml.safe_dump(project))

    for password, key in (("first", "old"), ("second", operator.case["key"])):
        log_in(operator, password)
        (operator._directory / "key.txt").write_text(key)
        await compose(operator, "up --with-registry-auth")

    assert completions(operator) == operator.case["runs"]


@story(
    on_workers,
    {"restart": "--restart-condition none"},
    {"restart": "--restart-max-attempts 1"},
    {"restart": "--restart-condition on-failure"},
)
async def test_a_new_login_runs_a_job_whose_image_could_not_be_pulled(operator):
    behave(operator, lambda _: Behaviour(reject="pull access denied"))
    log_in(operator, "expired")
    flags = f"--with-registry-auth --wait-timeout 30s {operator.case['restart']}"
    await run(operator, f"{CREATE} {flags} registry.invalid/ok:1", status=1)
    behave(operator, lambda _: SUCCESS)
    log_in(operator, "valid")

    await run(operator, "service update --with-registry-auth job")

    assert completions(operator) == 1


@story(on_workers, {"restart": "none"}, {"restart": "on-failure"})
async def test_a_new_login_lets_a_running_job_continue(operator):
    behave(operator, lambda _: Behaviour(run_seconds=60.0, exit_code=0))
    log_in(operator, "first")
    flags = f"-d --with-registry-auth --restart-condition {operator.case['restart']}"
    await run(operator, f"{CREATE} {flags} registry.invalid/ok:1")
    assert await operator.world.until(lambda: bool(operator.running()), 30)
    log_in(operator, "second")

    await run(operator, "service update --with-registry-auth job")

    assert [task.status.state for task in operator._view.tasks] == [pb.TASK_STATE_COMPLETE]


@story(on_workers)
async def test_a_job_that_was_created_without_replicas_runs_when_scaled_and_after_a_rollback(operator):
    behave(operator, lambda _: SUCCESS)
    await run(operator, f"{CREATE} --replicas 0 ok:1")

    await run(operator, "service scale job=2")
    assert completions(operator) == 2

    await run(operator, "service update --env-add A=1 job")
    await run(operator, "service rollback --to 1 job")
    assert completions(operator) == 6
