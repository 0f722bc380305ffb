"""What a command says before a change agrees with what then happens."""

import asyncio

import yaml

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story

CREATE = "service create --no-resolve-image --name web"


async def run(operator, *lines):
    """Runs commands that have to succeed, and returns what the last one has printed."""
    for line in lines:
        result = await operator.run(line)
        if result.status:
            raise RuntimeError(f"{line}: {result.stderr}")
    return result.stdout + result.stderr


def up(operator, flags="", **services):
    file = operator._directory / "compose.yaml"
    volumes = {mount.partition(":")[0]: {} for s in services.values() for mount in s.get("volumes", ())}
    file.write_text(yaml.safe_dump({"services": services, "volumes": volumes}))
    return f"compose -f {file} -p shop up -d {flags}"


def db(volume, image="ok:1", **deploy):
    return {"image": image, "volumes": [f"{volume}:/data"], "deploy": deploy}


@story(on_workers)
async def test_a_renamed_service_with_another_mode_is_refused_an_empty_volume(operator):
    one_node = {"placement": {"constraints": ["node.hostname==w0"]}}
    await run(operator, up(operator, db=db("db", mode="global", **one_node)))
    await asyncio.sleep(20)

    result = await operator.run(up(operator, "--remove-orphans", main=db("main", **one_node)))

    assert result.status and "without the data" in result.stderr, result.stdout + result.stderr


@story(on_workers)
async def test_a_renamed_service_whose_replica_is_not_number_1_is_refused_an_empty_volume(operator):
    await run(operator, up(operator, db=db("db", replicas=2)))
    await asyncio.sleep(20)
    operator.crash_member(0)
    await asyncio.sleep(1)
    await run(operator, "service scale shop_db=1")
    await asyncio.sleep(20)
    assert operator.running()[0].slot == 2

    result = await operator.run(up(operator, "--remove-orphans", main=db("main")))

    assert result.status and "without the data" in result.stderr, result.stdout + result.stderr


@story(on_workers)
async def test_an_added_database_is_not_mistaken_for_a_rename_of_one_whose_data_is_kept(operator):
    await run(operator, up(operator, db=db("db")))
    await asyncio.sleep(20)

    result = await operator.run(up(operator, "--remove-orphans", main=db("db"), stats=db("stats")))

    assert result.status == 0, result.stderr


@story(on_workers)
async def test_replacing_a_config_with_a_bind_mount_gets_no_data_loss_warning(operator):
    await run(operator, "config create conf FILE", f"{CREATE} --config source=conf,target=/etc/app.conf ok:1")
    mount = "--mount-add type=bind,source=/srv/app.conf,target=/etc/app.conf,readonly"

    output = await run(operator, f"service update --config-rm conf {mount} web")

    assert "without the data" not in output, output


@story(on_workers)
async def test_an_update_that_also_scales_down_to_one_replica_warns_of_its_downtime(operator):
    await run(operator, f"{CREATE} --replicas 2 -p 80:80 ok:1")
    operator.count_from_now()

    output = await run(operator, "service update --no-resolve-image --replicas 1 --image ok:2 web")

    assert operator.fewest == 0
    assert "interrupts port 80" in output, output


@story(on_workers)
async def test_an_update_within_a_disruption_budget_does_not_warn_of_downtime(operator):
    flags = "--replicas 3 -p 80:80 --max-unavailable 1 --update-parallelism 0"
    await run(operator, f"{CREATE} {flags} ok:1")
    await asyncio.sleep(20)
    operator.count_from_now()

    output = await run(operator, "service update --no-resolve-image --image ok:2 web")

    assert operator.fewest == 2
    assert "interrupts" not in output, output


@story(on_workers)
async def test_a_drain_reports_that_a_disruption_budget_will_delay_it(operator):
    await run(operator, f"{CREATE} --replicas 2 --max-unavailable 1 --constraint node.hostname==w0 ok:1")
    await asyncio.sleep(20)

    result = await operator.run("node update --availability drain w0")
    await asyncio.sleep(60)

    output = result.stdout + result.stderr
    assert len(operator.running()) == 1
    assert "keeps running on w0" in output and "stays down" not in output, output


@story(on_workers, {"limit": 0}, {"limit": 2})
async def test_changing_max_replicas_per_node_is_refused_if_replicas_would_lose_their_volumes(operator):
    await run(operator, up(operator, db=db("db", replicas=3, placement={"max_replicas_per_node": 1})))
    await asyncio.sleep(20)
    placement = {"max_replicas_per_node": operator.case["limit"]}

    result = await operator.run(up(operator, db=db("db", replicas=3, placement=placement)))

    assert result.status and "without its volume" in result.stderr, result.stdout + result.stderr
    assert "keep the limit of one replica per node" in " ".join(result.stderr.split()), result.stderr


@story(on_workers)
async def test_a_single_replica_may_add_and_remove_max_replicas_per_node(operator):
    for limit in (0, 1, 0):
        said = await run(operator, up(operator, db=db("db", placement={"max_replicas_per_node": limit})))
        await asyncio.sleep(20)

        assert "its volume" not in said
