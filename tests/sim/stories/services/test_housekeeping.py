"""What a running task or a rollback needs is kept, and the advice of each refusal works."""

import asyncio
import json
import re
from contextlib import asynccontextmanager

from swarmlet.api.taskstate import is_running
from tests.sim.harness.operators.member_operator import on_workers, operating
from tests.sim.harness.story import story

CREATE = "service create --no-resolve-image --name web"
UPDATE = "service update --no-resolve-image"


@asynccontextmanager
async def swarm(_name, directory, *, kind="", managers=1):
    async with operating(directory, managers=managers, workers=1) as operator:
        operator.kind, operator.file = kind, directory / "data"
        (directory / "data").write_text("data")
        if kind:
            source = "--driver overlay" if kind == "network" else directory / "data"
            await succeeds(operator, f"{kind} create old {source}")
        yield operator


async def succeeds(operator, line):
    result = await operator.run(line)
    assert result.status == 0, result.stderr


async def refusal(operator, line):
    result = await operator.run(line)
    assert result.status == 1
    return result.stderr


def stored(operator):
    return sorted(value.spec.data for value in operator._view.table_of_kind(operator.kind))


@story(swarm, {"kind": "secret"}, {"kind": "config"}, managers=3)
async def test_a_removed_secret_or_config_still_serves_a_rollback_after_failover_and_name_reuse(operator):
    kind, world = operator.kind, operator.world
    (old,) = operator._view.table_of_kind(kind)
    await succeeds(operator, f"{CREATE} --{kind} old ok:1")
    await refusal(operator, f"{UPDATE} --{kind}-rm old --image crash:1 web")

    await succeeds(operator, f"{kind} rm old")
    await refusal(operator, f"{kind} inspect {old.id}")
    operator.file.write_text("other")
    await succeeds(operator, f"{kind} create old {operator.file}")
    for name in world.hosts:
        world.crash(name)
        await asyncio.sleep(10)
        world.start(name)
        await asyncio.sleep(10)
    await succeeds(operator, "service rollback web")
    await succeeds(operator, "service scale web=2")

    assert all(old.id in str(task.spec) for task in operator.running())
    assert "in use" in await refusal(operator, f"{kind} rm {old.id}")
    assert stored(operator) == [b"data", b"other"]
    await succeeds(operator, f"{kind} rm old")
    await succeeds(operator, f"{UPDATE} --{kind}-rm old web")
    await asyncio.sleep(10)
    assert stored(operator) == []


@story(swarm, {"kind": "network"})
async def test_a_network_that_a_rollback_needs_is_not_removable_until_an_update_completes(operator):
    kind = operator.kind
    await succeeds(operator, f"{CREATE} --{kind} old ok:1")
    await refusal(operator, f"{UPDATE} --{kind}-rm old --image crash:1 web")

    await succeeds(operator, "network prune --force")
    said = await refusal(operator, f"{kind} rm old")

    assert "web, which needs it for a rollback until an update has completed" in said
    await succeeds(operator, "service rollback web")
    await succeeds(operator, f"{UPDATE} --{kind}-rm old --image ok:2 web")
    await succeeds(operator, f"{kind} rm old")


@story(swarm, {"kind": "secret"})
async def test_a_cleanup_right_after_a_bad_release_does_not_break_its_rollback(operator):
    await succeeds(operator, f"{CREATE} --replicas 2 --secret old --update-failure-action rollback ok:1")
    await succeeds(operator, f"{UPDATE} --detach --secret-rm old --image crash:1 web")

    await succeeds(operator, "secret rm old")

    await asyncio.sleep(60)
    assert [t.spec.container_spec.image for t in operator._view.tasks if is_running(t)] == ["ok:1"] * 2


@story(swarm, {"kind": "config"})
async def test_a_task_that_a_rollback_has_not_reached_keeps_its_config(operator):
    await succeeds(operator, f"{CREATE} --replicas 2 --rollback-delay 1h ok:1")
    await succeeds(operator, f"{UPDATE} --config-add old web")
    await succeeds(operator, "service rollback --detach web")

    await succeeds(operator, "config rm old")
    await asyncio.sleep(30)
    assert stored(operator) == [b"data"]

    await succeeds(operator, "service rm web")
    await asyncio.sleep(10)
    assert stored(operator) == []


@story(swarm, {"kind": "secret"})
async def test_a_service_without_replicas_does_not_block_removing_its_former_secret(operator):
    await succeeds(operator, f"{CREATE} --replicas 0 --secret old ok:1")
    await succeeds(operator, f"{UPDATE} --secret-rm old web")

    await succeeds(operator, "secret rm old")


@story(swarm)
async def test_ingress_stays_for_a_rollback_and_for_tasks_that_have_lost_their_port(operator):
    await succeeds(operator, f"{CREATE} --publish 8080:80 ok:1")
    await refusal(operator, f"{UPDATE} --publish-rm 80 --image crash:1 web")
    assert "for a rollback" in await refusal(operator, "network rm ingress")
    await succeeds(operator, "service rollback web")
    await succeeds(operator, f"{UPDATE} --publish-rm 80 web")

    said = await refusal(operator, "network rm ingress")

    await succeeds(operator, re.search('"swarmlet (.*?)"', said)[1])
    await succeeds(operator, "network rm ingress")


async def fail_release_and_remove_its_old_secret(operator):
    file = operator._directory / "stack.yml"
    file.with_name("data").write_text("data")
    for image, name, status in (("ok:1", "v1", 0), ("crash:1", "v2", 1)):
        web, key = {"image": image, "secrets": ["key"]}, {"name": name, "file": "data"}
        file.write_text(json.dumps({"services": {"web": web}, "secrets": {"key": key}}))
        assert (await operator.run(f"stack deploy --resolve-image never -c {file} shop")).status == status
    await succeeds(operator, "secret rm v1")


@story(on_workers)
async def test_a_stack_is_rolled_back_and_restarted_after_its_old_secret_was_removed(operator):
    await fail_release_and_remove_its_old_secret(operator)

    for line in ("stack rollback shop", "compose -p shop restart"):
        await succeeds(operator, line)

    assert operator.images() == {"ok:1": 1}


@story(on_workers)
async def test_a_secret_update_reaches_a_service_rolled_back_to_a_removed_secret_of_that_name(operator):
    await fail_release_and_remove_its_old_secret(operator)

    for line in ("service rollback shop_web", "secret create v1 FILE", "secret update v1 FILE"):
        await succeeds(operator, line)

    (task,) = operator.running()
    assert task.spec.container_spec.secrets[0].secret_id == operator._view.secrets.by_name("v1").id
