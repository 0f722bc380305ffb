"""One file gives a secret or config a `name`, and is deployed as production and as staging."""

from __future__ import annotations

import re

import yaml

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import run, service

SECRET = {"kind": "secret", "command": "compose -f FILE -p NAME up --pull never"}
CONFIG = {"kind": "config", "command": "stack deploy --force --resolve-image never -c FILE NAME"}


async def deploy(operator, name, data, status=0):
    section, file = f"{operator.case['kind']}s", operator._directory / "compose.yaml"
    (operator._directory / "key.txt").write_text(data)
    web = service("ok:1", **{section: ["key"]})
    key = {"name": "api_key", "file": "./key.txt"}
    file.write_text(yaml.safe_dump({"services": {"web": web}, section: {"key": key}}))
    return await run(
        operator, operator.case["command"].replace("NAME", name).replace("FILE", str(file)), status
    )


def data_of(operator, name):
    """Returns the data that the running task of the stack has got."""
    (task,) = (task for task in operator.running() if task.service_name == f"{name}_web")
    container, view = task.spec.container_spec, operator._view
    if container.secrets:
        return view.secrets.get(container.secrets[0].secret_id).spec.data.decode()
    return view.configs.get(container.configs[0].config_id).spec.data.decode()


@story(on_workers, SECRET, CONFIG)
async def test_a_staging_stack_shares_a_production_secret_but_cannot_replace_its_data(operator):
    await deploy(operator, "production", "live")
    await deploy(operator, "staging", "live")

    refusal = await deploy(operator, "staging", "test", status=1)

    assert (data_of(operator, "production"), data_of(operator, "staging")) == ("live", "live")
    advice = re.search(r"belongs to stack production.*`swarmlet (\w+ update api_key) FILE`", refusal)
    await run(operator, f"{advice[1]} {operator._directory}/key.txt")
    await deploy(operator, "staging", "test")
    assert (data_of(operator, "production"), data_of(operator, "staging")) == ("test", "test")


@story(on_workers, SECRET)
async def test_the_owner_rotates_a_shared_secret_and_staging_does_not_undo_its_rollback(operator):
    for name, data in (("production", "one"), ("staging", "one"), ("production", "two")):
        await deploy(operator, name, data)
    assert data_of(operator, "staging") == "two"
    await run(operator, "service rollback production_web")

    await deploy(operator, "staging", "two")

    assert data_of(operator, "production") == "one"


@story(on_workers, SECRET)
async def test_a_secret_that_its_stack_no_longer_uses_is_taken_over_by_another_stack(operator):
    await deploy(operator, "production", "live")
    await run(operator, "service rm production_web")

    await deploy(operator, "staging", "test")

    assert data_of(operator, "staging") == "test"


@story(on_workers, SECRET, CONFIG)
async def test_stacks_that_share_a_secret_or_config_can_be_removed_in_deployment_order(operator):
    stored = getattr(operator._view, f"{operator.case['kind']}s")
    for name in ("first", "second", "third"):
        await deploy(operator, name, "live")

    assert f"Keeping {operator.case['kind']} api_key" in await run(operator, "stack rm first")
    assert data_of(operator, "second") == "live"

    await deploy(operator, "first", "live")
    await run(operator, "stack rm first second third")
    assert stored.by_name("api_key") is None
