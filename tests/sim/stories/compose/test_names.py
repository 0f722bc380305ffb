"""Where names lead during deployments and removals, by the real resolver and the nodes' endpoint tables."""

import asyncio
from collections import Counter

from tests.sim.harness.story import story
from tests.sim.harness.world.lookups import Resolver, addresses_of
from tests.sim.stories.compose.overlays import UP, compose, containers, run, swarm
from tests.simulated import Behaviour

SHARED = {"image": "ok:1", "networks": ["default", "front"]}


def reached(operator, caller, name):
    """Returns the services that get a container's connections to a name, by its node's DNS and balancer."""
    owners = {ip: task.service_name for task in containers(operator) for ip in addresses_of(task).values()}
    targets = Resolver(operator.world, caller).targets(name)
    return {owners.get(target, "refused") for target in targets} or {"no address"}


async def seconds_by_outcome(operator, service, name, line):
    """Runs the command and waits a minute. Meanwhile the service's containers call the name each second."""
    seen = Counter()

    async def call():
        while True:
            for caller in containers(operator, service):
                seen.update(reached(operator, caller, name))
            await asyncio.sleep(1)

    calling = asyncio.create_task(call())
    await run(operator, line)
    await asyncio.sleep(60)
    if calling.done():
        calling.result()
    calling.cancel()
    return dict(seen)


def on_front(operator, project, **services):
    return compose(operator, project, {"services": services, "networks": {"front": {"external": True}}})


async def beside_production(operator, **services):
    """Deploys the project shop, and returns the beginning of a command for its copy, staging."""
    await run(operator, "network create -d overlay front", f"{on_front(operator, 'shop', **services)} {UP}")
    return on_front(operator, "staging", **services)


@story(
    swarm,
    {"line": "COMPOSE down"},
    {"line": "service rm staging_worker"},
    {"line": "service rm staging_api"},
    {"line": "stack rm staging"},
)
async def test_a_staging_name_does_not_resolve_to_production_during_a_removal(operator):
    worker = SHARED | {"image": "slowstop:1", "depends_on": ["api"]}
    staging = await beside_production(operator, api=SHARED, worker=worker)
    await run(operator, f"{staging} {UP}", f"{staging} {UP} --no-deps worker")

    line = operator.case["line"].replace("COMPOSE", staging)
    seen = await seconds_by_outcome(operator, "staging_worker", "api", line)

    assert "staging_api" in seen
    assert "shop_api" not in seen


@story(swarm, {"query": "api"}, {"query": "tasks.api.front"}, {"query": "host"})
async def test_a_staging_name_does_not_resolve_to_production_during_the_first_deployment(operator):
    api = SHARED | {"depends_on": ["db"], "hostname": "Host"}
    staging = await beside_production(operator, db={"image": "ok:1"}, api=api, proxy=SHARED)
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda task: Behaviour(start_seconds=20 if "db" in task.service_name else 1)

    seen = await seconds_by_outcome(operator, "staging_proxy", operator.case["query"], f"{staging} {UP}")

    assert "staging_api" in seen
    assert "shop_api" not in seen


@story(swarm, {"profiles": "", "outcome": "no address"}, {"profiles": "local", "outcome": "shop_api"})
async def test_an_undeployed_service_reserves_its_dns_name_unless_its_profile_is_disabled(operator):
    await beside_production(operator, api=SHARED)
    api = SHARED | {"profiles": operator.case["profiles"].split()}

    await run(operator, f"{on_front(operator, 'staging', api=api, proxy=SHARED)} {UP} proxy")

    assert reached(operator, *containers(operator, "staging_proxy"), "api") == {operator.case["outcome"]}


@story(swarm)
async def test_names_of_a_stack_without_files_do_not_resolve_to_production_during_its_removal(operator):
    await beside_production(operator, api=SHARED)
    create = "service create --no-resolve-image --label com.docker.stack.namespace=staging"
    await run(operator, f"{create} --name staging_api --network name=front,alias=api slowstop:1")
    await run(operator, f"{create} --name staging_worker --network front slowstop:1")
    # Docker's client removes one service after the other.
    await run(operator, "service rm staging_api")
    await asyncio.sleep(5)
    assert reached(operator, *containers(operator, "staging_worker"), "api") == {"no address"}

    seen = await seconds_by_outcome(operator, "staging_worker", "api", "service rm staging_worker")

    assert "no address" in seen
    assert "shop_api" not in seen


async def with_local_network(operator):
    """Deploys the project shop, and returns the beginning of a command for staging, which has a bridge."""
    await beside_production(operator, api=SHARED)
    await run(operator, "network create -d bridge --scope swarm local")
    on_networks = {"api": ["local"], "web": ["local", "front"], "proxy": ["front"]}
    services = {name: {"image": "slowstop:1", "networks": networks} for name, networks in on_networks.items()}
    services["proxy"]["deploy"] = {"mode": "global"}
    networks = {name: {"external": True} for name in ("local", "front")}
    return compose(operator, "staging", {"services": services, "networks": networks})


@story(swarm, {"services": ""}, {"services": "web proxy"})
async def test_the_engine_resolves_a_name_on_a_node_local_network_for_the_tasks_on_it(operator):
    staging = await with_local_network(operator)

    await run(operator, f"{staging} {UP} {operator.case['services']}")

    assert Resolver(operator.world, *containers(operator, "staging_web")).is_forwarded("api")
    for proxy in containers(operator, "staging_proxy"):
        assert reached(operator, proxy, "api") == {"shop_api"}


@story(swarm)
async def test_a_name_on_a_node_local_network_does_not_resolve_to_production_during_a_removal(operator):
    staging = await with_local_network(operator)
    await run(operator, f"{staging} {UP}")

    assert list(await seconds_by_outcome(operator, "staging_web", "api", "stack rm staging")) == [
        "no address"
    ]


@story(swarm, {"stack": "staging", "outcome": "no address"}, {"stack": "other", "outcome": "shop_api"})
async def test_a_stack_without_files_keeps_its_name_on_a_node_local_network(operator):
    await with_local_network(operator)
    create = "service create --no-resolve-image --label com.docker.stack.namespace"
    await run(operator, f"{create}=staging --name staging_web --network local --network front ok:1")

    await run(operator, f"{create}={operator.case['stack']} --name x_api --network name=local,alias=api ok:1")

    assert reached(operator, *containers(operator, "staging_web"), "api") == {operator.case["outcome"]}


@story(swarm)
async def test_a_caller_outside_any_stack_reaches_all_services_that_share_a_name(operator):
    await beside_production(operator, api=SHARED)

    await run(operator, "service create --no-resolve-image --name api --network front ok:1")

    assert reached(operator, *containers(operator, "api"), "api") == {"api", "shop_api"}


@story(swarm, {"removal": "--remove-orphans"}, {"removal": ""})
async def test_a_name_removed_from_the_compose_files_resolves_to_another_stacks_service(operator):
    staging = await beside_production(operator, api=SHARED, worker=SHARED)
    await run(operator, f"{staging} {UP}")

    await run(operator, f"{on_front(operator, 'staging', worker=SHARED)} {UP} {operator.case['removal']}")
    await operator.run("service rm staging_api")
    await asyncio.sleep(5)

    assert reached(operator, *containers(operator, "staging_worker"), "api") == {"shop_api"}


@story(swarm)
async def test_a_shared_network_drops_the_dns_names_of_removed_stacks(operator):
    staging = await beside_production(operator, api=SHARED)
    await run(operator, f"{staging} {UP}", f"{staging} down")

    await run(operator, f"{on_front(operator, 'preview', api=SHARED)} {UP}")

    table = operator.world.hosts[containers(operator)[0].node_id].daemon.proxy.table
    (front,) = (network for network in table.networks.values() if network.spec.name == "front")
    assert [record.stack for record in front.stack_names] == ["shop", "preview"]


@story(swarm, {"networks": "default backend"}, {"networks": "backend"}, {"networks": "default"})
async def test_a_failed_release_with_other_networks_or_aliases_leaves_the_old_replicas_in_use(operator):
    api = {"image": "ok:1", "deploy": {"replicas": 3, "update_config": {"order": "start-first"}}}
    api["networks"] = {"default": {"aliases": ["former"]}}
    web = {"image": "ok:1", "networks": ["default", "backend"]}
    content = {"services": {"web": web, "api": api}, "networks": {"backend": {}}}
    await run(operator, f"{compose(operator, 'shop', content)} {UP}")

    api |= {"image": "badstart:2", "networks": operator.case["networks"].split()}
    assert (await operator.run(f"{compose(operator, 'shop', content)} {UP}")).status == 1

    for name in ("api", "shop_api", "tasks.api", "former"):
        assert reached(operator, *containers(operator, "shop_web"), name) == {"shop_api"}


@story(swarm)
async def test_an_alias_resolves_to_the_remaining_service_while_a_removed_one_stops(operator):
    for name in ("blue", "green"):
        await run(operator, f"network create -d overlay {name}")
        flags = f"--network name={name},alias=app --stop-grace-period 2m"
        await run(operator, f"service create --name {name} {flags} slowstop:1")
    await run(operator, "service create --name web --network blue --network green ok:1")

    await run(operator, "service rm blue")
    await asyncio.sleep(60)

    assert reached(operator, containers(operator, "web")[0], "app") == {"green"}


@story(swarm, {"flags": ""}, {"flags": "--network-add other"})
async def test_an_alias_still_resolves_after_a_failed_release_that_removes_its_only_network(operator):
    for name in ("back", "other"):
        await run(operator, f"network create -d overlay {name}")
    await run(operator, "service create --name api --replicas 3 --network name=back,alias=app ok:1")
    await run(operator, "service create --name web --network back ok:1")

    result = await operator.run(
        f"service update --network-rm back {operator.case['flags']} --image early:2 api"
    )

    assert result.status == 1 and reached(operator, containers(operator, "web")[0], "app") == {"api"}
