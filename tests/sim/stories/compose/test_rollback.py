"""What `compose rollback` undoes after retries, migrations, added replicas and added services."""

from __future__ import annotations

import asyncio
import os
import re

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import AFTER_MIGRATION, behave, compose, images, run, service, up
from tests.simulated import Behaviour

UPLOADS = ["uploads:/uploads"]


def record_runs(operator, *, failing=(), seconds=1.0):
    """Lets tasks of the images `once:*` end. Returns the growing list of their images."""
    runs = []

    def choose(task):
        image = task.spec.container_spec.image
        if not image.startswith("once:"):
            return None
        runs.append(image)
        return Behaviour(run_seconds=seconds, exit_code=int(image in failing))

    behave(operator, choose)
    return runs


async def follow_advice(operator, output, command):
    await run(operator, re.search(rf'"swarmlet ({command} [^"]+)"', output)[1])


def is_single_writer(operator):
    return operator._view.services.by_name("shop_web").spec.task_template.placement.single_writer


@story(on_workers, {"retry": "web"}, {"retry": "--force-recreate web"}, {"retry": "--no-deps web"})
async def test_a_retry_for_one_service_belongs_to_the_release(operator):
    def release(tag):
        return {
            "migrate": service(f"once:{tag}"),
            "web": service(f"ok:{tag}", depends_on=AFTER_MIGRATION),
            "worker": service(f"ok:{tag}"),
        }

    record_runs(operator, failing=["once:2"])
    await up(operator, **release(1))
    await up(operator, status=1, **release(2))
    record_runs(operator)
    await up(operator, operator.case["retry"], **release(2))
    assert images(operator, "shop_web") == ["ok:2"]

    await compose(operator, "rollback")

    assert images(operator, "shop_web") == images(operator, "shop_worker") == ["ok:1"]


@story(on_workers, {"last": "--force-recreate worker", "web": "ok:1"}, {"last": "worker", "web": "ok:2"})
async def test_a_release_of_one_service_is_a_deployment_and_recreating_one_is_not(operator):
    await up(operator, web=service("ok:1"), worker=service("ok:1"))
    await up(operator, "web", web=service("ok:2"), worker=service("ok:1"))
    worker = service("ok:2" if operator.case["last"] == "worker" else "ok:1")
    await up(operator, operator.case["last"], web=service("ok:2"), worker=worker)

    await compose(operator, "rollback")

    assert (images(operator, "shop_web"), images(operator, "shop_worker")) == (
        [operator.case["web"]],
        ["ok:1"],
    )


@story(on_workers, {"keys": {"restart": "no"}}, {"keys": {}})
async def test_a_service_that_completed_before_the_release_is_not_run_again(operator):
    runs = record_runs(operator)
    for tag in (1, 2):
        seed = service(f"once:{tag}", **operator.case["keys"])
        await up(operator, seed=seed, web=service(f"ok:{tag}", depends_on=["seed"]))

    output = await compose(operator, "rollback")

    assert (runs, images(operator, "shop_web")) == (["once:1", "once:2"], ["ok:1"])
    assert "shop_seed runs once" in output


@story(on_workers, {"failing": []}, {"failing": ["once:2"]})
async def test_a_server_without_restarts_is_rolled_back_after_its_release_has_exited(operator):
    record_runs(operator, failing=operator.case["failing"], seconds=30)
    for image in ("ok:1", "once:2"):
        await up(operator, worker=service(image, restart="no"))
    await asyncio.sleep(60)

    await compose(operator, "rollback")

    assert images(operator, "shop_worker") == ["ok:1"]


@story(
    on_workers,
    {"keys": {"restart": "on-failure"}, "is_added": False},
    {"keys": {"restart": "on-failure"}, "is_added": True},
    {"keys": {"restart": "on-failure", "deploy": {"mode": "replicated-job"}}, "is_added": False},
)
async def test_a_rollback_ends_the_retries_of_a_failed_migration_until_the_next_release(operator):
    def release(tag):
        migrate = {"image": f"once:{tag}", **operator.case["keys"]}
        return {"migrate": migrate, "web": service(f"ok:{tag}", depends_on=AFTER_MIGRATION)}

    runs = record_runs(operator, failing=["once:2"])
    await up(operator, **({"web": service("ok:1")} if operator.case["is_added"] else release(1)))
    await up(operator, "--wait-timeout 1m", status=1, **release(2))

    assert "scaled to 0" in await compose(operator, "rollback")
    runs.clear()
    await compose(operator, "start")
    await asyncio.sleep(120)

    assert (runs, images(operator, "shop_web")) == ([], ["ok:1"])
    runs = record_runs(operator)
    await up(operator, **release(2))
    assert (runs, images(operator, "shop_web")) == (["once:2"], ["ok:2"])


@story(on_workers)
async def test_a_rollback_does_not_interrupt_the_first_attempt_of_a_migration(operator):
    for tag, seconds in ((1, 1), (2, 600)):
        record_runs(operator, seconds=seconds)
        web, worker = service(f"ok:{tag}", depends_on=AFTER_MIGRATION), service(f"ok:{tag}")
        await up(
            operator, "--wait-timeout 1m", tag - 1, migrate=service(f"once:{tag}"), web=web, worker=worker
        )

    output = await compose(operator, "rollback")

    assert (images(operator, "shop_migrate"), images(operator, "shop_worker")) == (["once:2"], ["ok:1"])
    await follow_advice(operator, output, "service scale")
    assert images(operator, "shop_migrate") == []


@story(
    on_workers,
    {"before": 1, "after": 2, "command": "compose -p shop rollback"},
    {"before": 1, "after": 2, "command": "service rollback --to 1 shop_web"},
    {"before": 2, "after": 1, "command": "compose -p shop rollback"},
)
async def test_the_default_single_writer_follows_the_replicas_that_a_rollback_keeps(operator):
    before, after = operator.case["before"], operator.case["after"]
    await up(operator, web=service("ok:1", before, volumes=UPLOADS))
    await up(operator, web=service("ok:2", after, volumes=UPLOADS))

    await run(operator, operator.case["command"])

    assert (images(operator, "shop_web"), is_single_writer(operator)) == (["ok:1"] * after, after == 1)
    assert "Already back" in await compose(operator, "rollback")


@story(on_workers)
async def test_a_declared_single_writer_is_rolled_back_once_it_has_one_replica(operator):
    await up(operator, web=service("ok:1", volumes=UPLOADS, **{"x-swarmlet": {"single_writer": True}}))
    await up(operator, web=service("ok:2", 2, volumes=UPLOADS))

    await follow_advice(operator, await compose(operator, "rollback", status=1), "service scale")
    await compose(operator, "rollback")

    assert images(operator, "shop_web") == ["ok:1"]


@story(on_workers)
async def test_scaling_a_service_with_a_volume_is_no_deployment(operator):
    for flags, tag in (("", 1), ("", 2), ("--scale web=2", 2), ("", 2)):
        await up(operator, flags, web=service(f"ok:{tag}", volumes=UPLOADS))

    await compose(operator, "rollback")

    assert (images(operator, "shop_web"), is_single_writer(operator)) == (["ok:1"], True)


@story(on_workers)
async def test_a_rollback_says_how_to_get_a_port_back_from_an_added_service(operator):
    await up(operator, web=service("ok:1", ports=["8080:80"]))
    await up(operator, status=1, web=service("ok:1"), proxy=service("crash:1", ports=["8080:80"]))

    await follow_advice(operator, await compose(operator, "rollback", status=1), "service rm")
    await compose(operator, "rollback")

    (web,) = operator.services()
    assert [port.published_port for port in web.spec.endpoint_spec.ports] == [8080]


@story(on_workers)
async def test_down_keeps_the_version_of_an_untracked_file_that_was_rolled_back_to(operator):
    file = operator._directory / "local.ini"
    (operator._directory / "compose.yaml").write_text(
        "services: {web: {image: 'ok:1', volumes: ['./local.ini:/local.ini:ro']}}"
    )

    def write(text, modified_seconds):
        file.write_text(text)
        os.utime(file, (modified_seconds, modified_seconds))

    for version in (("good", 1000), ("bad", 2000)):
        write(*version)
        await compose(operator, "up")
    await compose(operator, "rollback")
    await compose(operator, "down")
    write("older", 500)

    await compose(operator, "up")

    (reference,) = operator.running()[0].spec.container_spec.configs
    assert operator._view.configs.get(reference.config_id).spec.data == b"good"
