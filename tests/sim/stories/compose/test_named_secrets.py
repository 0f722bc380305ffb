"""One file gives a secret or config a `name`, and is deployed as production and as staging."""

import re

import yaml

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import run, service

SECRET = {"kind": "secret", "command": "compose -f FILE -p NAME up --pull never"}
CONFIG = {"kind": "config", "command": "stack deploy --force --resolve-image never -c FILE NAME"}


async def deploy(operator, name, data, status=0, key=None):
    section, file = f"{operator.case['kind']}s", operator._directory / "compose.yaml"
    (operator._directory / "key.txt").write_text(data)
    web = service("ok:1", **{section: ["key"]})
    key = key or {"name": "api_key", "file": "./key.txt"}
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


@story(
    on_workers,
    *({**case, "first": first} for case in (SECRET, CONFIG) for first in ("production", "staging")),
)
async def test_a_staging_stack_shares_a_production_secret_but_cannot_replace_its_data(operator):
    for name in (operator.case["first"], "production", "staging"):
        await deploy(operator, name, "live")

    refusal = await deploy(operator, "staging", "test", status=1)

    assert (data_of(operator, "production"), data_of(operator, "staging")) == ("live", "live")
    advice = re.search(r"shared with stack production.*`swarmlet (\w+ update api_key) FILE`", refusal)
    await run(operator, f"{advice[1]} {operator._directory}/key.txt")
    await deploy(operator, "staging", "test")
    assert (data_of(operator, "production"), data_of(operator, "staging")) == ("test", "test")


@story(on_workers, SECRET)
async def test_a_name_that_looks_like_a_default_one_has_no_owner_either(operator):
    key = {"name": "shop_key", "file": "./key.txt"}
    for name in ("shop", "production"):
        await deploy(operator, name, "live", key=key)

    await deploy(operator, "shop", "test", status=1, key=key)

    assert data_of(operator, "production") == "live"


@story(on_workers, SECRET, CONFIG)
async def test_a_stack_rotates_its_unnamed_secret_also_for_a_stack_that_uses_it_as_external(operator):
    await deploy(operator, "shop", "one", key={"file": "./key.txt"})
    await deploy(operator, "reports", "", key={"name": "shop_key", "external": True})

    await deploy(operator, "shop", "two", key={"file": "./key.txt"})

    assert (data_of(operator, "shop"), data_of(operator, "reports")) == ("two", "two")


@story(on_workers, SECRET)
async def test_staging_does_not_undo_the_rollback_of_a_shared_secret_in_production(operator):
    for name in ("staging", "production"):
        await deploy(operator, name, "one")
    (operator._directory / "key.txt").write_text("two")
    await run(operator, f"secret update api_key {operator._directory}/key.txt")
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
