"""Which deployment a rollback undoes, and where it goes, after retries, stops and earlier rollbacks."""

import asyncio
import os

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    AFTER_MIGRATION,
    ROLLBACKS,
    compose,
    follow_advice,
    images,
    record_runs,
    run,
    service,
    stored,
    up,
)


@story(on_workers, {"retry": "web"}, {"retry": "--force-recreate web"}, {"retry": "--no-deps web"})
async def test_a_retry_of_one_service_counts_as_part_of_the_same_deployment(operator):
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
async def test_releasing_one_service_counts_as_a_deployment_but_recreating_it_does_not(operator):
    await up(operator, web=service("ok:1"), worker=service("ok:1"))
    await up(operator, "web", web=service("ok:2"), worker=service("ok:1"))
    worker = service("ok:2" if operator.case["last"] == "worker" else "ok:1")
    await up(operator, operator.case["last"], web=service("ok:2"), worker=worker)

    await compose(operator, "rollback")

    assert (images(operator, "shop_web"), images(operator, "shop_worker")) == (
        [operator.case["web"]],
        ["ok:1"],
    )


@story(on_workers)
async def test_a_rollback_says_how_to_reclaim_a_port_from_a_newly_added_service(operator):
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


@story(on_workers)
async def test_a_rollback_never_moves_to_a_newer_release_and_says_how_to_go_further_back(operator):
    for tag in range(1, 5):
        await up(operator, web=service(f"ok:{tag}"))
    await compose(operator, "rollback --steps 2")

    output = await compose(operator, "rollback")
    assert images(operator, "shop_web") == ["ok:2"]
    assert "Already back" in output and "--steps 3 goes further back" in output

    await compose(operator, "rollback --steps 3")
    assert images(operator, "shop_web") == ["ok:1"]


@story(on_workers, *ROLLBACKS)
async def test_a_rollback_skips_a_release_that_crashed_after_a_stop(operator):
    await up(operator, web=service("ok:1", 2))
    await compose(operator, "stop")
    for image in ("crash:2", "crash:3"):
        await up(operator, "--wait-timeout 15s", status=1, web=service(image, 2))

    await run(operator, operator.case["command"])

    assert images(operator, "shop_web") == ["ok:1"] * 2


@story(on_workers, *ROLLBACKS)
async def test_a_rollback_does_not_skip_a_release_that_never_had_a_replica(operator):
    for tag in range(1, 4):
        await up(operator, web=service(f"ok:{tag}", 0))
        await asyncio.sleep(10)

    await run(operator, operator.case["command"])

    assert stored(operator, "shop_web").spec.task_template.container_spec.image.startswith("ok:2")
