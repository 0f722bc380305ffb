"""`depends_on` for the tasks that the swarm starts by itself: after a boot, a lost node or a drain."""

import asyncio
import random
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from swarmlet.api import pb
from tests.sim.harness.operators.web_operator import OneShotEngine, WebOperator
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.story import story
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.simulated import Behaviour

HEALTHY = {"condition": "service_healthy"}
COMPLETED = {"condition": "service_completed_successfully"}
WAITS = "waits for service shop_db"
FOR_EVER = Behaviour(start_seconds=3600)
FAILOVER_SECONDS = 5
"""From a worker's power cut until its task runs elsewhere. The node is Down after 3 s."""


def app(*needs, on="", **keys):
    """A service that is restarted at once, so that no delay hides a wrong order."""
    deploy = {"restart_policy": {"delay": "0s", "max_attempts": 3}, "update_config": {"monitor": "1s"}}
    deploy["placement"] = {"constraints": [f"node.hostname{each}" for each in on.split()]}
    return {"image": "ok:1", "depends_on": dict.fromkeys(needs, HEALTHY), "deploy": deploy | keys}


class Shop(WebOperator):
    """web depends on db, which has a volume. Tasks of a service behave as `behaviours` says."""

    async def start(self):
        await self.world.form()
        self.started, self.stopped = [], []
        invariants = self.world.invariants
        original = invariants.task_started
        invariants.task_started = lambda host, task_id: self._note(self.started, original, host, task_id)
        self.behaviours = {}
        for host in self.world.hosts.values():
            host.engine.behaviour = self._behaviour_on(host.engine)
        self.write(password="one")

    def _behaviour_on(self, engine):
        usual = engine.behaviour
        return lambda task: self.behaviours.get(task.service_name.removeprefix("shop_")) or usual(task)

    async def deploy(self, db_on="", **services):
        database = {**app(on=db_on, restart_policy={"delay": "0s"}), "volumes": ["data:/data"]}
        self.services = {"db": database, **(services or {"web": app("db")})}
        await self.up()
        self.behaviours["db"] = Behaviour(start_seconds=25)
        self.started.clear()

    def service(self, key):
        return self._view.services.by_name(f"shop_{key}")

    def kill(self, key):
        for task in self.tasks(key):
            self.world.hosts[task.node_id].engine.end_task(task.id)

    async def cut_power(self, *, off=timedelta(hours=1)):
        for name, host in self.world.hosts.items():
            self.world.crash(name, power=True)
            host.clock_offset += off
        await asyncio.sleep(1)

    async def until(self, what, seconds):
        assert await self.world.until(what, seconds), f"not within {seconds} s; started: {self.started}"

    async def until_started(self, key, seconds):
        """Returns the seconds that it took."""
        began = self.world.time()
        await self.until(lambda: key in self.started, seconds)
        return self.world.time() - began

    async def lose_database(self):
        """Its next task never becomes healthy."""
        self.behaviours["db"] = FOR_EVER
        self.kill("db")
        await self.until(lambda: not self.tasks("db"), 5)

    async def write_as_older_leader(self, *fields):
        """Takes from all services what leaders before these fields would not have stored."""

        def clear(transaction):
            for service in transaction.view.services:
                with transaction.edit(service) as changed:
                    for field in fields:
                        changed.ClearField(field)

        leader = self.world.leader()
        await self.world.in_process(leader.address, lambda: leader.store.update(clear))


@asynccontextmanager
async def shop(name, directory, managers=1, workers=2, **values):
    """A setting for `story`. Further options become attributes of the shop."""
    world = ClusterWorld(
        name,
        managers=managers,
        workers=workers,
        heartbeat_seconds=0.5,
        election_seconds=1.5,
        new_engine=OneShotEngine,
    )
    with exceptions_are_violations(world):
        try:
            operator = Shop(world, directory, random.Random(0))
            vars(operator).update(values)
            await operator.start()
            yield operator
            assert not world.invariants.violations, world.invariants.violations
        finally:
            world.close()


# ---- boots


@story(shop, {"managers": 1, "workers": 0}, {"managers": 1, "workers": 2}, {"managers": 3, "workers": 0})
async def test_after_a_power_cut_services_start_in_the_order_of_their_dependencies(shop):
    await shop.deploy(
        api=app("db"),
        web=app("api"),
        agent=app("db", mode="global"),
        migrate={"image": "once:1", "depends_on": ["db"]},
        worker={**app(), "depends_on": {"migrate": COMPLETED}},
        alone=app(),
    )
    shop.behaviours["api"] = Behaviour(start_seconds=5)

    await shop.cut_power()
    shop.world.heal()
    await shop.until_started("web", 60)

    assert shop.started[:2] == ["alone", "db"]
    assert sorted(shop.started[2:-2]) == [*["agent"] * len(shop.world.hosts), "worker"]
    assert shop.started[-2:] == ["api", "web"]
    assert shop._view.tasks.count("service", shop.service("web").id) == 2


@story(shop, {"late_seconds": 2}, {"late_seconds": 40})
async def test_a_database_counts_as_running_only_once_its_node_has_reported_it(shop):
    await shop.deploy("==w0", web=app("db", on="==m0"))
    await shop.cut_power()

    shop.world.start("m0")
    await shop.until(shop.world.leader, 10)
    await asyncio.sleep(shop.late_seconds)
    shop.world.heal()
    await shop.until_started("web", 40)

    assert shop.started == ["db", "web"]


@story(shop)
async def test_time_spent_powered_off_does_not_count_towards_the_dependency_timeout(shop):
    await shop.deploy("==w0", web=app("db", on="==w0"))
    shop.world.crash("w0", power=True)
    await asyncio.sleep(150)

    await shop.cut_power(off=timedelta(days=30))
    shop.world.heal()
    await shop.until_started("web", 60)

    assert shop.started == ["db", "web"]


@story(shop)
async def test_ps_status_and_scale_name_the_dependency_that_a_task_waits_for(shop):
    await shop.deploy()
    shop.behaviours["db"] = Behaviour(start_seconds=60)
    await shop.cut_power()
    shop.world.heal()
    await asyncio.sleep(15)

    assert WAITS in await shop.run("service", "ps", "shop_web")
    status = await shop.run("status", status=1)
    assert WAITS in status and 'shop_db" shows how its dependency stands' in status
    assert (await shop.run("service", "scale", "shop_web=2")).count(WAITS) == 2
    assert WAITS not in await shop.run("service", "ps", "shop_web")


# ---- the limit


@story(shop, {"step": timedelta(hours=1)}, {"step": timedelta(hours=-1)}, workers=0)
async def test_the_dependency_wait_ends_after_two_minutes_despite_clock_steps(shop):
    await shop.deploy()
    await shop.lose_database()
    shop.kill("web")

    shop.world.loop.call_later(30, shop.world.jump, "m0", shop.step)

    assert await shop.until_started("web", 125) > 115


@story(shop)
async def test_tasks_that_start_without_their_database_use_up_no_restart_attempts(shop):
    await shop.deploy("==w0", web=app("db", on="==w1", restart_policy={"delay": "5s", "max_attempts": 3}))
    await shop.cut_power()
    shop.behaviours["web"] = Behaviour(run_seconds=1, exit_code=1)
    for name in ("m0", "w1"):
        shop.world.start(name)
    await asyncio.sleep(180)
    assert shop.started.count("web") > 4

    shop.world.start("w0")
    await shop.until(lambda: shop.tasks("db"), 60)
    shop.behaviours.clear()

    await asyncio.sleep(15)
    assert shop.tasks("web")


@story(shop)
async def test_status_says_how_to_start_a_service_whose_restart_attempts_are_used_up(shop):
    await shop.deploy()
    shop.behaviours["web"] = Behaviour(run_seconds=1, exit_code=1)
    shop.kill("web")
    await asyncio.sleep(15)
    shop.behaviours.clear()

    assert '"swarmlet service restart shop_web"' in await shop.run("status", status=1)
    await shop.run("service", "restart", "shop_web")
    assert shop.tasks("web")


@story(shop, managers=3, workers=1)
async def test_a_new_leader_continues_the_dependency_wait_without_resetting_it(shop):
    await shop.deploy("==w0", web=app("db", on="==w0"))
    await shop.lose_database()
    shop.kill("web")
    await asyncio.sleep(65)

    shop.world.crash(shop.world.leader().address)

    assert await shop.until_started("web", 70) > 50


@story(
    shop,
    {"fault": "lost"},
    {"fault": "unhealthy"},
    {"fault": "crashing"},
    workers=3,
)
async def test_a_database_that_has_been_down_for_long_delays_no_failover(shop):
    await shop.deploy("==w0", web=app("db", on="!=w0 !=m0"))
    if shop.fault == "lost":
        shop.world.crash("w0", power=True)
    else:
        await shop.lose_database()
    if shop.fault == "crashing":
        shop.behaviours["db"] = Behaviour(start_seconds=15, run_seconds=1, exit_code=1)
        await shop.run("service", "update", "--detach", "--force", "shop_db")
    await asyncio.sleep(150)

    shop.world.crash(shop.tasks("web")[0].node_id, power=True)

    await shop.until_started("web", FAILOVER_SECONDS)


@pytest.mark.slow
@story(shop, managers=3, workers=1)
async def test_a_long_database_outage_delays_no_failover_of_a_replica_lost_with_the_leader(shop):
    await shop.deploy("==w0", web=app("db", on="!=w0", replicas=3))
    shop.world.crash("w0", power=True)
    await asyncio.sleep(130)
    leader = shop.world.leader().address
    assert leader in [task.node_id for task in shop.tasks("web")]

    shop.world.crash(leader, power=True)

    await shop.until_started("web", FAILOVER_SECONDS + 3)


@story(shop, workers=3)
async def test_a_healthy_database_delays_no_failover(shop):
    await shop.deploy("==w0", web=app("db", on="!=w0 !=m0"))

    shop.world.crash(shop.tasks("web")[0].node_id, power=True)

    await shop.until_started("web", FAILOVER_SECONDS)


@story(shop, workers=0)
async def test_a_database_that_has_recovered_is_waited_for_again(shop):
    await shop.deploy()
    shop.behaviours["db"] = Behaviour(start_seconds=130)
    shop.kill("db")
    await shop.until_started("db", 140)
    await asyncio.sleep(15)
    shop.behaviours["db"] = Behaviour(start_seconds=25)

    await shop.cut_power()
    shop.world.heal()
    await shop.until_started("web", 60)

    assert shop.started == ["db", "db", "web"]


@story(
    shop,
    {"command": "service scale --detach shop_db=0"},
    {"command": "service rm shop_db"},
    {"command": "service update --detach --restart-condition none shop_db"},
    workers=0,
)
async def test_no_task_waits_for_a_dependency_that_is_stopped_removed_or_not_restarted(shop):
    await shop.deploy()
    await shop.lose_database()
    shop.kill("web")
    await asyncio.sleep(10)
    assert not shop.started

    shop.behaviours["db"] = Behaviour(fail_start="cannot start")
    await shop.run(*shop.command.split())

    await shop.until_started("web", 2)


@story(shop, workers=0)
async def test_services_in_a_dependency_cycle_left_by_partial_deployments_do_not_wait(shop):
    await shop.deploy()
    shop.services["db"]["depends_on"], shop.services["web"]["depends_on"] = {"web": HEALTHY}, {}
    await shop.up("--no-deps", "db")

    await shop.cut_power()
    shop.world.heal()

    await shop.until_started("web", 10)
    await shop.until_started("db", 30)


# ---- planned changes


@story(shop, {"order": "stop-first"}, {"order": "start-first"})
async def test_an_update_keeps_the_old_task_while_the_new_one_waits_for_its_dependency(shop):
    await shop.deploy()
    (old,) = shop.tasks("web")
    shop.kill("db")
    await shop.until(lambda: not shop.tasks("db"), 5)

    await shop.run("service", "update", "-d", "--force", "--update-order", shop.order, "shop_web")
    await asyncio.sleep(20)

    assert [task.id for task in shop.tasks("web")] == [old.id]
    await shop.until(lambda: shop.service("web").update_status.state == pb.UPDATE_STATE_COMPLETED, 20)
    assert shop.started == ["db", "web"]


@story(shop)
async def test_a_drain_moves_a_waiting_task_and_it_still_waits_for_its_dependency(shop):
    await shop.deploy("==m0", web=app("db", on="!=m0"))
    shop.kill("db")
    await shop.until(lambda: not shop.tasks("db"), 5)
    shop.kill("web")
    await shop.until(lambda: any(task.awaited_service for task in shop._view.tasks), 5)
    (node,) = [task.node_id for task in shop._view.tasks if task.awaited_service]

    await shop.run("node", "update", "--availability", "drain", node)
    await shop.until(lambda: shop.tasks("web"), 30)

    assert (shop.started, shop.tasks("web")[0].node_id != node) == (["db", "web"], True)


# ---- what deployments store


@story(shop, workers=0)
async def test_a_change_of_depends_on_alone_is_stored_and_restarts_nothing(shop):
    await shop.deploy(web=app(), seed={"image": "once:1", "deploy": {"mode": "replicated-job"}})
    versions = [shop.service(key).spec_version for key in ("web", "seed")]
    for key in ("web", "seed"):
        shop.services[key]["depends_on"] = ["db"]

    await shop.up()
    await shop.up("--no-deps", "web")
    await shop.compose("restart", "web")
    assert shop.started == ["web"]
    assert shop.service("seed").spec_version == versions[1]
    assert shop.service("web").spec_version.index == versions[0].index + 1
    assert [shop.service(key).dependencies.needs for key in ("web", "seed")] == [["db"], ["db"]]

    shop.services["web"]["depends_on"] = []
    await shop.up()
    assert (shop.started, shop.service("web").dependencies.needs) == ([], [])


@story(shop, workers=0)
async def test_services_stored_by_an_older_leader_get_their_boot_order_without_a_redeployment(shop):
    await shop.deploy()
    await shop.write_as_older_leader("dependencies")

    await shop.cut_power()
    shop.world.heal()
    await shop.until_started("web", 60)
    assert shop.started == ["db", "web"]

    await shop.up()
    assert shop.started == []
