"""A database with one replica stays with its volume unasked, and Docker's other set-ups keep working."""

import asyncio
import re
from contextlib import asynccontextmanager
from unittest import mock

import yaml

from swarmlet.store import volumes
from tests.sim.harness.data_histories.swarm import YEARLY, with_backups
from tests.sim.harness.operators.member_operator import SHARE, on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import run
from tests.sim.stories.data.lost_nodes import drain_for_a_while, hosts_of, lose_power, switch_on

CREATE = "service create --no-resolve-image"
DATA = "--mount source=data,target=/var/lib/postgresql/data"
POSTGRES = {"image": "postgres:17", "volumes": ["data:/var/lib/postgresql/data"]}
READER = "--mount source=data,target=/source,readonly"


@asynccontextmanager
async def before_the_upgrade(operator):
    """Nothing is pinned by default within the block. Afterwards a new leader takes over."""
    with mock.patch.object(volumes, "default_pins", return_value=[]):
        yield
        task_ids = {task.id for task in operator.running()}
        operator.world.crash("m0")
    await switch_on(operator, "m0")
    assert {task.id for task in operator.running()} == task_ids


@story(
    on_workers,
    {"db": f"{DATA} postgres:17"},
    {"db": "--mount source=data,target=/data redis:7 redis-server"},
    {"db": "--mount source=data,target=/data redis:7 --appendonly yes"},
    {"db": "--mount 'source=data-{{.Task.Slot}},target=/var/lib/mysql' mysql:8"},
    {"db": f"--single-writer=false --replicas-max-per-node 1 {DATA} postgres:17"},
)
async def test_a_database_waits_for_its_node_and_is_found_again_after_a_removal(operator):
    assert "empty one" not in await run(operator, f"{CREATE} --name db {operator.case['db']}")
    (home,) = hosts_of(operator, "db")

    await lose_power(operator, home)
    assert hosts_of(operator, "db") == []
    await switch_on(operator, home)
    await drain_for_a_while(operator, home)
    assert hosts_of(operator, "db") == [home]

    await run(operator, "service rm db")
    await run(operator, f"{CREATE} --name db {operator.case['db']}")
    assert hosts_of(operator, "db") == [home]


CHOICES = (
    {"create": "--pin-volumes=false"},
    {"create": "--sticky-volumes"},
    {"create": "--label swarmlet.pin-volumes=false"},
)


@story(on_workers, *CHOICES, *({"update": c["create"].replace("label", "label-add")} for c in CHOICES))
async def test_a_database_that_has_chosen_otherwise_fails_over(operator):
    await run(operator, f"{CREATE} --name db {operator.case.get('create', '')} {DATA} postgres:17")
    await run(operator, f"service update {operator.case.get('update', '')} db")
    (home,) = hosts_of(operator, "db")

    await lose_power(operator, home)

    assert len(hosts_of(operator, "db")) == 1
    assert not operator._view.volume_claims


@story(on_workers, {"flags": "--mode global"}, {"flags": "--replicas 3"})
async def test_a_cluster_has_a_copy_on_each_node_also_beside_a_seed_with_the_same_volume(operator):
    await run(operator, f"{CREATE} --name seed {DATA} postgres:17")
    await run(operator, "service scale seed=0")

    await run(operator, f"{CREATE} --name db {operator.case['flags']} {DATA} postgres:17")

    assert hosts_of(operator, "db") == ["w0", "w1", "w2"]


@story(on_workers, {"paused": "w0"}, {"paused": "w1"}, {"paused": "w2"})
async def test_the_pin_ends_with_a_second_replica_and_returns_where_the_last_one_runs(operator):
    await run(operator, f"node update --availability pause {operator.case['paused']}")
    await run(operator, f"{CREATE} --name db --single-writer=false {DATA} postgres:17")
    await run(operator, f"node update --availability active {operator.case['paused']}")
    await run(operator, "service scale db=3")
    assert hosts_of(operator, "db") == ["w0", "w1", "w2"]

    await run(operator, "service scale db=1")
    await asyncio.sleep(15)
    (last,) = hosts_of(operator, "db")
    await drain_for_a_while(operator, last)

    assert hosts_of(operator, "db") == [last]


@story(on_workers, {"flags": "--detach"}, {"flags": "--quiet"})
async def test_databases_that_use_one_name_on_a_node_each_all_run(operator):
    for host in ("w0", "w1"):
        flags = f"{operator.case['flags']} --constraint node.hostname=={host}"
        await run(operator, f"{CREATE} --name db-{host} {flags} {DATA} postgres:17")
    await asyncio.sleep(15)

    for host in ("w0", "w1"):
        await run(operator, f"service restart db-{host}")
        assert hosts_of(operator, f"db-{host}") == [host]


@story(on_workers)
async def test_empty_copies_hold_up_no_new_database_and_a_later_reader_joins_it(operator):
    for host in operator.world.hosts.values():
        host.engine.describe = reporting_empty_volumes(host.engine)
    await run(operator, f"{CREATE} --name agent --mode global {READER} ok:1")

    await run(operator, f"{CREATE} --name db {DATA} postgres:17")
    await run(operator, f"{CREATE} --name reader {READER} ok:1")

    assert hosts_of(operator, "reader") == hosts_of(operator, "db") != []


def reporting_empty_volumes(engine):
    describe = engine.describe

    async def described():
        description = await describe()
        description.volumes.empty.extend(name for name, copy in engine.volumes.items() if not copy.data)
        return description

    return described


@story(on_workers)
async def test_a_release_lets_the_database_start_without_its_lost_node(operator):
    await run(operator, f"{CREATE} --name db {DATA} postgres:17")
    assert "would claim it again" in await run(operator, "volume release data", status=1)
    await lose_power(operator, *hosts_of(operator, "db"))

    await run(operator, "volume release data")
    await asyncio.sleep(30)

    assert hosts_of(operator, "db") == [claim.spec.hostname for claim in operator._view.volume_claims]


@story(on_workers, {"keeps": 0}, {"keeps": 1})
async def test_the_upgrade_pins_a_split_database_where_it_runs_and_status_names_the_copies(operator):
    async with before_the_upgrade(operator):
        await run(operator, f"{CREATE} --name db {DATA} postgres:17")
        (former,) = hosts_of(operator, "db")
        await drain_for_a_while(operator, former)
        (home,) = hosts_of(operator, "db")

    await drain_for_a_while(operator, home)
    assert hosts_of(operator, "db") == [home] != [former]
    said = " ".join((await operator.run("status")).stdout.split())
    assert former in said and "Volume data" in said

    advice = re.findall(r'"swarmlet (volume claim [^"]+)"', said)[operator.case["keeps"]]
    await run(operator, advice.replace("NODE", former))
    await asyncio.sleep(30)
    assert hosts_of(operator, "db") == [(home, former)[operator.case["keeps"]]]
    assert "Volume data" not in (await operator.run("status")).stdout


@story(on_workers)
async def test_the_upgrade_takes_no_other_service_from_its_copy(operator):
    async with before_the_upgrade(operator):
        for name, host, image in (("backup", "w0", "tool:1"), ("db", "w1", "postgres:17")):
            await run(operator, f"{CREATE} --name {name} --constraint node.hostname=={host} {DATA} {image}")
            await run(operator, f"service update --constraint-rm node.hostname=={host} {name}")

    await run(operator, "service restart backup")
    await drain_for_a_while(operator, "w1")

    assert (hosts_of(operator, "backup"), hosts_of(operator, "db")) == (["w0"], ["w1"])


@story(with_backups, {"act": "move"}, {"act": "restore"})
async def test_a_database_that_was_made_again_under_another_name_follows_its_volume(swarm):
    operator = swarm.operator
    await run(operator, f"{CREATE} --name db {YEARLY} {DATA} postgres:17")
    swarm.write("db", "data", b"rows")
    await run(operator, "service rm db")
    await run(operator, f"{CREATE} --name postgres {YEARLY} {DATA} postgres:17")
    (home,) = hosts_of(operator, "postgres")
    target = min({"w0", "w1", "w2"} - {home})
    await run(operator, f"{CREATE} --name other --constraint node.hostname=={target} ok:1")

    if swarm.case["act"] == "move":
        await run(operator, f"volume move data {target}")
    else:
        await swarm.run("backup now postgres")
        await lose_power(operator, home)
        await run(operator, f"volume restore --node {target} data")
    await asyncio.sleep(60)

    assert (hosts_of(operator, "postgres"), swarm.read("postgres", "data")) == ([target], [b"rows"])


async def deploy(operator, services, volume=None):
    file = operator._directory / "stack.yaml"
    file.write_text(yaml.safe_dump({"services": services, "volumes": {"data": volume or {}}}))
    await run(operator, f"stack deploy --resolve-image never -c {file} shop")


@story(on_workers, {"sidecar": "backup"}, {"sidecar": "saver"})
async def test_a_sidecar_and_its_new_database_start_on_one_node(operator):
    for host in operator.world.hosts.values():
        host.engine.describe = reporting_empty_volumes(host.engine)
    sidecar = operator.case["sidecar"]

    await deploy(operator, {sidecar: {"image": "tool:1", "volumes": ["data:/source:ro"]}, "db": POSTGRES})

    assert hosts_of(operator, f"shop_{sidecar}") == hosts_of(operator, "shop_db") != []


@story(on_workers)
async def test_a_second_database_with_the_same_volume_name_waits_for_its_own_copy(operator):
    for host, zone in (("w0", "a"), ("w1", "b"), ("w2", "b")):
        await run(operator, f"node update --label-add zone={zone} {host}")
    for name, zone in (("one", "a"), ("two", "b")):
        await run(
            operator, f"{CREATE} --name {name} --constraint node.labels.zone=={zone} {DATA} postgres:17"
        )

    await lose_power(operator, *hosts_of(operator, "two"))

    assert hosts_of(operator, "two") == []
    assert "--pin-volumes=false" in await run(operator, "service ps --no-trunc two")
    await run(operator, "service update --pin-volumes=false two")
    assert len(hosts_of(operator, "two")) == 1


@story(on_workers)
async def test_a_claim_ends_once_its_service_and_its_volume_are_deleted(operator):
    await run(operator, f"{CREATE} --name db --constraint node.hostname==w0 {DATA} postgres:17")
    await run(operator, "service rm db")
    await asyncio.sleep(60)
    del operator.world.hosts["w0"].engine.volumes["data"]
    await asyncio.sleep(120)

    await run(operator, f"{CREATE} --name db --constraint node.hostname==w1 {DATA} postgres:17")

    assert hosts_of(operator, "db") == ["w1"]


def reporting_remote(engine, name):
    """Returns a `describe` for an engine on which `docker volume create` has made a volume of NFS."""
    describe = engine.describe

    async def described():
        description = await describe()
        inventory = description.volumes
        inventory.names[:] = [other for other in inventory.names if other != name]
        inventory.remote.append(name)
        return description

    return described


@story(
    on_workers,
    {"volume": {"external": True, "name": "nas"}},
    {"volume": {"driver_opts": {"type": "none", "o": "bind", "device": f"{SHARE}/db"}}},
)
async def test_a_database_on_a_file_server_leaves_a_drained_node(operator):
    for host in operator.world.hosts.values():
        host.engine.describe = reporting_remote(host.engine, "nas")
    await asyncio.sleep(120)
    await deploy(operator, {"db": POSTGRES}, operator.case["volume"])
    (home,) = hosts_of(operator, "shop_db")

    await run(operator, f"node update --availability drain {home}")
    await asyncio.sleep(400)

    assert len({*hosts_of(operator, "shop_db")} - {home}) == 1
