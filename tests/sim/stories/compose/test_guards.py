"""What works under Docker is deployed, or else the first message names a setting with which it works."""

import asyncio

from swarmlet.api.networks import is_encrypted
from tests.sim.harness.story import story
from tests.sim.stories.compose.overlays import UP, compose, containers, run, swarm
from tests.simulated import Behaviour

CREATE = "service create --no-resolve-image --name"
UPDATE = "service update --no-resolve-image"
DATA = "--mount source=data,target=/var/lib/mysql"
ON_NFS = f"{DATA},volume-opt=type=nfs,volume-opt=device=:/data,volume-opt=o=addr=192.0.2.9"
SUBNETS = ["172.22.1.0/24", "fd00:1::/64"]


async def up(operator, network, **settings):
    content = {"services": {"web": {"image": "ok:1", **settings}}, "networks": {"default": network}}
    result = await operator.run(f"{compose(operator, 'shop', content)} {UP}")
    assert result.status == 0 and containers(operator), result.stderr
    return result.stderr


@story(swarm)
async def test_a_placement_preference_with_an_unknown_key_only_gets_a_warning(operator):
    preferences = [{"spread": "node.role.worker"}, {"spread": "node.labels.zone"}]

    warnings = await up(operator, {}, deploy={"placement": {"preferences": preferences}})

    assert "spread=node.role.worker has no effect" in warnings
    assert "spread=node.labels.zone" not in warnings


@story(swarm, {"value": "false", "warns": True}, {"value": "true", "warns": False})
async def test_any_value_of_the_encrypted_option_enables_encryption_and_a_false_one_gets_a_warning(operator):
    result = await operator.run(f"network create -d overlay --opt encrypted={operator.case['value']} back")

    assert result.status == 0 and is_encrypted(operator._view.networks.by_name("back"))
    assert ("leave the option out" in result.stderr) == operator.case["warns"]


@story(swarm, {"enable_ipv6": True}, {"enable_ipv6": False}, {})
async def test_a_projects_ipv6_subnet_is_ignored_unless_ipv6_is_enabled(operator):
    has_ipv6 = operator.case.get("enable_ipv6", False)

    warnings = await up(operator, {**operator.case, "ipam": {"config": [{"subnet": net} for net in SUBNETS]}})

    configs = operator._view.networks.by_name("shop_default").ipam_options.configs
    assert [config.subnet for config in configs] == (SUBNETS if has_ipv6 else SUBNETS[:1])
    assert ("enable_ipv6" in warnings) != has_ipv6


@story(swarm, {"mount": DATA, "helps": True}, {"mount": ON_NFS, "helps": False})
async def test_a_database_cluster_is_advised_one_replica_per_node_only_where_that_helps(operator):
    await run(operator, f"{CREATE} db --replicas 0 {operator.case['mount']} galera:1")

    refused = await operator.run("service scale db=3")
    limited = await operator.run(f"{UPDATE} --replicas-max-per-node 1 --replicas 3 db")

    assert refused.status == 1
    assert ("--replicas-max-per-node 1" in refused.stderr) == (limited.status == 0) == operator.case["helps"]


@story(swarm)
async def test_a_task_that_waits_for_memory_names_the_reservation_that_starts_it(operator):
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda _: Behaviour(memory_bytes=420 << 20)
        host.engine.memory_bytes = 700 << 20
    await run(operator, f"{CREATE} web --replicas 3 ok:1")
    await asyncio.sleep(20)

    assert "--reserve-memory" in (await operator.run("service scale --wait-timeout 10s web=4")).stderr

    await run(operator, f"{UPDATE} --reserve-memory 100M web")
    assert len(containers(operator)) == 4


@story(swarm)
async def test_a_database_that_waits_for_its_lost_node_names_the_setting_that_starts_it(operator):
    await run(operator, f"{CREATE} db {ON_NFS} mariadb:11")
    operator.world.crash(containers(operator)[0].node_id, power=True)
    await asyncio.sleep(60)

    assert "--single-writer=false" in (await operator.run("service ps --no-trunc db")).stdout

    await run(operator, f"{UPDATE} --single-writer=false db")
    assert containers(operator)


@story(
    swarm,
    {"settings": {}, "replicas": 3},
    {"settings": {"x-swarmlet": {"single_writer": True}}, "replicas": 1},
    {"settings": {"volumes": ["data:/var/lib/mysql"]}, "replicas": 1},
    {"settings": {"command": "redis-server /etc/redis.conf"}, "replicas": 1},
    {"settings": {"image": "bitnami/postgresql", "volumes": ["data:/bitnami/postgresql"]}, "replicas": 1},
)
async def test_scaling_on_a_volume_in_use_only_gets_a_warning_unless_its_data_is_exclusive(operator):
    worker = {"image": "ok:1", "volumes": ["data:/files"], **operator.case["settings"]}
    command = compose(operator, "shop", {"services": {"worker": worker}, "volumes": {"data": {}}})
    await run(operator, f"{command} {UP}")

    result = await operator.run(f"{command} {UP} --scale worker=3")

    assert len(containers(operator)) == operator.case["replicas"]
    assert (result.status == 0) == (operator.case["replicas"] == 3)
    assert "single_writer: false" in result.stderr


@story(swarm)
async def test_an_update_that_found_no_node_names_the_command_that_resumes_it(operator):
    await run(operator, f"{CREATE} web --replicas 2 ok:1")

    paused = await operator.run(f"{UPDATE} --image ok:2 --constraint-add node.labels.disk==ssd web")
    assert paused.status == 1 and "`swarmlet service update web`" in paused.stderr

    await run(operator, "node update --label-add disk=ssd w0", "service update web")
    assert [task.spec.container_spec.image for task in containers(operator)] == ["ok:2", "ok:2"]
