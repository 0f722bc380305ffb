"""Services without a health check, whose programs listen late, elsewhere or never.

An image's tag is the number of seconds that its program takes to listen. What serves is counted in the
engines, without the statuses of the tasks.
"""

import asyncio
import json
import math
import re
import sys
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import yaml

from swarmlet.api.taskstate import is_ready
from tests.sim.harness.operators.member_operator import MemberEngine, operating
from tests.sim.harness.story import story
from tests.sim.stories.compose import releases
from tests.simulated import Behaviour
from tests.simulated_sockets import SimulatedSockets, simulate_sockets


class Site:
    def __init__(self, operator):
        self.operator, self.world, self.run = operator, operator.world, operator.run
        self.sockets = {}
        self.unobserved_nodes = set()
        self.web_address = ""
        self.fewest = math.inf
        """How many replicas have listened at least, since the service was created."""

    def sockets_of(self, task):
        if task.id not in self.sockets:
            sockets = self.sockets[task.id] = SimulatedSockets()
            name, _, seconds = task.spec.container_spec.image.partition(":")
            ports = {
                "moved": [8080],
                "retired": [8080, 9090],
                "worker": [],
                "front": [],
                "metrics": [80, 9090],
                "standby": [80] if task.slot == 1 else [],
                "random": [40000 + len(self.sockets)],
            }.get(name, [80])
            sockets.task, sockets.is_fragile = task, name == "fragile"
            sockets.opening = (self.world.time() + int(seconds), name == "loopback", ports)
        return None if task.node_id in self.unobserved_nodes else self.sockets[task.id]

    async def run_programs(self):
        while True:
            for sockets in self.sockets.values():
                if sockets.opening and self.world.time() >= sockets.opening[0]:
                    (_, on_loopback, ports), sockets.opening = sockets.opening, None
                    (sockets.loopback_ports if on_loopback else sockets.ports).update(ports)
                if sockets.is_fragile and sockets.probes and sockets.ports:
                    sockets.ports.clear()
                    self.world.hosts[sockets.task.node_id].engine.end_task(sockets.task.id, 1)
                self.call(sockets)
            self.fewest = min(self.fewest, len(self.listening()))
            await asyncio.sleep(0.5)

    def call(self, sockets):
        """Lets a task call the port of web that its variable CALLS names, and scrape the tasks of web."""
        variables = dict(text.split("=", 1) for text in sockets.task.spec.container_spec.env)
        if "CALLS" not in variables or not self.web_address:
            return
        address = (self.web_address, int(variables["CALLS"]))
        is_served = any(address[1] in server.ports for server in self.listening())
        sockets.refusing = set() if is_served else {address}
        sockets.called |= {address} if is_served else set()
        for server in self.listening():
            own = (text for attachment in server.task.networks_attachments for text in attachment.addresses)
            sockets.called |= {(text.partition("/")[0], 9090) for text in own}

    def listening(self):
        running = (
            task_id for host in self.world.hosts.values() for task_id in host.engine.running_task_ids()
        )
        return [
            self.sockets[task_id]
            for task_id in running
            if task_id in self.sockets and self.sockets[task_id].ports
        ]

    async def find_address(self, name):
        template = "{{range .Endpoint.VirtualIPs}}{{.Addr}} {{end}}"
        addresses = await self.output(f"service inspect -f '{template}' {name}")
        self.web_address = addresses.split()[-1].partition("/")[0]

    async def add_caller(self, port=80):
        """Creates the service front, which calls web by its name."""
        await self.find_address("web")
        await self.run(
            f"service create -d --no-resolve-image --name front --network net -e CALLS={port} front:0"
        )
        await asyncio.sleep(10)

    async def create(self, flags="-p 8000:80", image="web:0", replicas=3, is_called=False):
        if is_called:
            await self.run("network create -d overlay net")
            flags += " --network net"
        result = await self.run(
            f"service create -d --no-resolve-image --name web --replicas {replicas} {flags} {image}"
        )
        assert result.status == 0
        await asyncio.sleep(15 + int(image.partition(":")[2]))
        if is_called:
            await self.add_caller()
        self.fewest = math.inf

    async def update(self, image, flags=""):
        return await self.run(f"service update --no-resolve-image --image {image} {flags} web")

    async def output(self, line):
        result = await self.run(line)
        return result.stdout + result.stderr


@asynccontextmanager
async def site(_name, directory, managers=1, **case):
    async with operating(directory, managers=managers, workers=1) as operator:
        made = Site(operator)
        made.case, made.directory = case, directory
        programs = asyncio.create_task(made.run_programs())
        with pytest.MonkeyPatch.context() as patch:
            simulate_sockets(patch, made.sockets_of)
            try:
                yield made
                assert operator.world.invariants.violations == []
            finally:
                programs.cancel()
                sys.stdout.write("\n".join(operator.story))


@story(
    site,
    {"flags": "-p 8000:80", "fewest": 2},
    {"flags": "", "fewest": 2},
    {"flags": "-p 8000:80 --update-order start-first --rollback-order start-first", "fewest": 3},
    {"flags": "-p 8000:80 --max-unavailable 1 --update-parallelism 3", "fewest": 2},
    {"flags": "-p 8000:80 --no-port-check", "fewest": 0},
)
async def test_an_update_and_its_rollback_wait_for_slow_starters(site):
    await site.create(site.case["flags"], "web:35", is_called=True)

    result = await site.update("web:40")
    assert result.status == (await site.run("service rollback web")).status == 0

    assert site.fewest == site.case["fewest"]
    if site.fewest:
        assert "port 80" in result.stdout + result.stderr and len(site.listening()) >= 3


@story(site, managers=3)
async def test_a_start_of_four_minutes_is_listed_as_stalled_and_outlasts_restarts_of_all_daemons(site):
    await site.create(replicas=2)
    await site.update("web:240", "-d")
    await asyncio.sleep(100)
    assert (await site.run("status")).status == 0
    await asyncio.sleep(30)
    assert "The update of web is stalled" in await site.output("status")
    assert "awaits port 80" in await site.output("service ps web")

    for name in site.world.hosts:
        site.world.crash(name)
        site.world.start(name)
        await asyncio.sleep(10)
    await asyncio.sleep(340)

    assert "update completed" in await site.output("service inspect web")
    assert (site.fewest, len(site.sockets)) == (1, 4)


@story(
    site,
    {"image": "loopback:0", "seconds": 60, "cause": "127.0.0.1:80"},
    {"image": "moved:0", "seconds": 600, "cause": "listens on 8080"},
)
async def test_a_release_that_never_listens_takes_down_one_replica_which_is_replaced_first(site):
    await site.create()
    began = site.world.time()

    result = await site.update(site.case["image"])

    assert result.status == 1 and site.case["cause"] in result.stderr
    assert 0 < site.world.time() - began - site.case["seconds"] < 15
    assert len(site.operator.running()) == 3
    assert (await site.update("web:20")).status == 0
    assert site.fewest == 2


@story(site, {"order": "stop-first", "fewest": 2}, {"order": "start-first", "fewest": 3})
async def test_a_release_that_listens_only_on_loopback_is_rolled_back(site):
    await site.create(
        f"-p 8000:80 --update-failure-action rollback --update-order {site.case['order']}", "web:20"
    )

    result = await site.update("loopback:0")

    assert result.status == 1 and "was rolled back" in result.stderr
    assert (site.fewest, len(site.listening())) == (site.case["fewest"], 3)


@story(site)
async def test_a_first_deployment_that_listens_only_on_loopback_fails_as_late_as_an_update(site):
    began = site.world.time()

    result = await site.run("service create --no-resolve-image --name web -p 8000:80 loopback:0")

    assert result.status == 1 and "127.0.0.1:80" in result.stderr
    assert 60 <= site.world.time() - began < 75
    assert (await site.run("service wait web")).status == 1
    assert (await site.update("loopback:1")).status == 1
    assert (await site.run(re.search("`swarmlet (.*--no-port-check.*)`", result.stderr)[1])).status == 0


@story(site)
async def test_a_temporary_server_on_loopback_may_take_the_whole_start_period(site):
    line = "service create --no-resolve-image --name web -p 8000:80 --health-start-period 5m loopback:0"
    creating = asyncio.ensure_future(site.run(line))
    await asyncio.sleep(90)

    (sockets,) = site.sockets.values()
    sockets.ports, sockets.loopback_ports = sockets.loopback_ports, set()

    assert (await creating).status == 0


@story(
    site,
    {"line": "-p 8000:80 web:100"},
    {"line": "loopback:0"},
    {"line": "-p 8000:9090 loopback:0"},
    {"line": "-p 8000:80 --no-port-check loopback:0"},
)
async def test_a_first_deployment_succeeds_unless_a_published_port_is_known_to_be_on_loopback(site):
    assert (await site.run(f"service create --no-resolve-image --name web {site.case['line']}")).status == 0


@story(site, {"seconds": 20}, {"seconds": 80})
async def test_disabling_the_port_check_lets_a_waiting_or_paused_update_continue(site):
    await site.create()
    await site.update("loopback:0", "-d")
    await asyncio.sleep(site.case["seconds"])

    assert (await site.run("service update --no-port-check web")).status == 0
    assert (len(site.sockets), (await site.run("status")).status) == (6, 0)


@story(
    site,
    {"command": "node update --availability drain w0", "line": "the drain of w0, where web still runs"},
    {
        "command": "service scale -d web=3",
        "line": "the start of web, 3 of 3 running, 1 new task not ready yet",
    },
    {
        "command": "service update -d --force web",
        "line": "the update of web, 2 of 2 running, 1 new task not ready yet",
    },
)
async def test_status_reports_no_problems_only_once_slow_starters_are_ready(site):
    await site.create(image="web:20", replicas=2)

    await site.run(site.case["command"])
    await asyncio.sleep(12)
    verdict, *under_way = (await site.output("status")).partition("\n\nNote: ")[0].splitlines()

    assert verdict.startswith("No problem so far")
    assert under_way == [f"Under way: {site.case['line']}"]
    await asyncio.sleep(90)
    assert (await site.output("status")).startswith("All is well")


@story(site)
async def test_a_drain_and_a_rebalance_wait_for_slow_starters(site):
    await site.create(image="web:40", replicas=2)

    await site.run("node update --availability drain w0")
    await asyncio.sleep(60)
    await site.run("node update --availability active w0")

    assert "Moved 1 task" in await site.output("service rebalance")
    assert site.fewest == 2


@story(
    site,
    {"old": "worker:0", "new": "worker:1", "flags": "-p 8000:80", "is_called": False},
    {"old": "web:0", "new": "worker:0", "flags": "-p 8000:80/udp", "is_called": False},
    {"old": "web:0", "new": "worker:0", "flags": "", "is_called": False},
    {"old": "random:0", "new": "random:1", "flags": "", "is_called": True},
    {"old": "random:0", "new": "random:1", "flags": "--replicas 1", "is_called": True},
    {"old": "standby:0", "new": "standby:1", "flags": "-p 8000:80", "is_called": True},
)
async def test_no_port_is_awaited_for_workers_udp_unused_or_random_ports_and_standbys(site):
    await site.create(site.case["flags"], site.case["old"], is_called=site.case["is_called"])
    began = site.world.time()

    assert (await site.update(site.case["new"])).status == 0
    assert site.world.time() - began < 25
    assert (await site.run("status")).status == 0


@story(site)
async def test_a_single_replicas_port_is_no_longer_expected_if_added_replicas_are_standbys(site):
    await site.create(image="standby:0", replicas=1)

    result = await site.run("service scale web=2")
    await asyncio.sleep(600)

    assert result.status == 0 and "Warning: web.2: not ready" in result.stderr
    assert all(map(is_ready, site.operator.running()))


@story(site)
async def test_a_new_target_of_a_published_port_is_awaited(site):
    await site.create()

    assert (await site.update("moved:40", "--publish-rm 80 --publish-add 8000:8080")).status == 0
    assert site.fewest == 2


@story(
    site, {"image": "moved:0", "cause": "listens on 8080"}, {"image": "loopback:0", "cause": "127.0.0.1:80"}
)
async def test_a_release_that_closes_a_port_in_use_stops_after_one_replica_and_names_the_caller(site):
    await site.create("", "metrics:0", is_called=True)
    began = site.world.time()

    result = await site.update(site.case["image"])

    assert result.status == 1 and site.world.time() - began < 75
    for words in ("port 80, which front calls", site.case["cause"], "--no-port-check web"):
        assert words in result.stderr and words in await site.output("status")
    assert sum(80 in server.ports for server in site.listening()) == 2


@story(site)
async def test_a_port_that_is_only_scraped_may_be_dropped_without_a_wait(site):
    await site.create("", "metrics:0", is_called=True)
    began = site.world.time()

    result = await site.update("web:0")

    assert (result.status, "Warning" in result.stderr) == (0, False) and site.world.time() - began < 25


@story(site, {"depends_on": ""}, {"depends_on": ", depends_on: [web]"})
async def test_a_port_changes_without_a_wait_in_a_deployment_that_also_updates_its_caller(site):
    async def deploy(image, port):
        file = site.directory / "stack.yml"
        front = f"image: 'front:0', environment: {{CALLS: '{port}'}}{site.case['depends_on']}"
        file.write_text(
            f"services:\n  web: {{image: '{image}', deploy: {{replicas: 3}}}}\n  front: {{{front}}}"
        )
        return await site.run(f"stack deploy --resolve-image never --detach=false -c {file} shop")

    await deploy("web:0", 80)
    await site.find_address("shop_web")
    await asyncio.sleep(10)
    assert all(task.expected_ports.required == [80] for task in site.operator.running() if "web" in task.name)
    began = site.world.time()

    assert (await deploy("moved:0", 8080)).status == 0
    assert site.world.time() - began < 30


@story(site)
async def test_during_a_port_change_connections_go_to_replicas_that_listen_on_the_called_port(site):
    def balanced_ports():
        active = site.world.hosts["w0"].daemon.proxy.active
        return [port for server in site.listening() if server.task.id in active for port in server.ports]

    await site.create("--update-delay 1m", is_called=True)
    await site.run("service update -d --env-rm CALLS front")

    await site.update("moved:0", "-d")
    await asyncio.sleep(10)
    assert balanced_ports() == [80, 80]

    await site.run("service update -d --env-add CALLS=8080 front")
    await asyncio.sleep(5)
    assert balanced_ports() == [8080]


@story(site)
async def test_a_release_is_stopped_once_the_new_revision_of_its_caller_calls_the_old_port(site):
    await site.create("", is_called=True)

    await site.run("service update -d --force front")
    result = await site.update("moved:0")

    assert result.status == 1 and sum(80 in server.ports for server in site.listening()) == 2


@story(site)
async def test_a_port_may_be_dropped_once_its_last_caller_is_removed(site):
    await site.create("", is_called=True)

    await site.run("service rm front")

    assert (await site.update("worker:0")).status == 0


@story(site)
async def test_a_port_may_be_dropped_once_a_release_of_its_caller_has_stopped_calling(site):
    await site.create("", is_called=True)

    await site.run("service update --env-rm CALLS front")
    await asyncio.sleep(125)
    began = site.world.time()

    assert (await site.update("worker:0")).status == 0 and site.world.time() - began < 25


@story(
    site,
    {"called": [9090], "connected": [], "status": 0},
    {"called": [9090], "connected": [80], "status": 1},
    {"called": [], "connected": [], "status": 1},
)
async def test_a_port_may_be_closed_if_its_caller_switched_ports_but_not_if_the_caller_is_idle(site):
    await site.create("", "metrics:0", is_called=True)
    (front,) = (sockets for sockets in site.sockets.values() if sockets.called)
    address, site.web_address = site.web_address, ""

    front.called = {(address, port) for port in site.case["called"]}
    front.connected = {(address, port) for port in site.case["connected"]}
    await asyncio.sleep(180)

    assert (await site.update("retired:0")).status == site.case["status"]


@story(
    site,
    {"flags": "-p 8000:80", "image": "loopback:0", "is_called": False, "cause": "127.0.0.1:80"},
    {"flags": "-p 8000:80", "image": "moved:0", "is_called": False, "cause": "listens on 8080"},
    {"flags": "", "image": "loopback:0", "is_called": True, "cause": "which front calls"},
)
async def test_status_names_a_first_deployment_that_does_not_serve_a_used_port(site):
    await site.create(site.case["flags"], site.case["image"], is_called=site.case["is_called"])
    assert (await site.output("status")).startswith("No problem so far")

    await asyncio.sleep(120)

    status = await site.run("status")
    assert status.status == 1 and "web does not answer at port 80" in status.stdout
    assert site.case["cause"] in status.stdout
    await site.run("service update --no-port-check web")
    assert (await site.output("status")).startswith("All is well")


@story(site)
async def test_status_and_progress_suggest_disabling_the_port_check_after_30_seconds(site):
    await site.create(replicas=1)

    await site.update("web:50", "-d")
    await asyncio.sleep(25)
    assert "--no-port-check" not in await site.output("status")
    await asyncio.sleep(10)

    assert "--no-port-check web" in await site.output("status")
    assert "--no-port-check web" in await site.output("service update web")


@story(site)
async def test_a_busy_server_is_a_problem_only_if_it_accepts_nothing_for_30_seconds(site):
    await site.create(replicas=1)
    (busy,) = site.listening()
    busy.accepts, busy.queue = False, [object()]

    await asyncio.sleep(25)
    assert (await site.output("status")).startswith("No problem so far")
    await asyncio.sleep(15)
    assert "web no longer answers" in await site.output("status")


@story(site, {"flags": ""}, {"flags": "--restart-condition none"}, {"flags": "--update-order start-first"})
async def test_a_server_that_crashes_on_the_probe_is_probed_once_and_can_still_be_updated(site):
    await site.create(site.case["flags"], "fragile:0", is_called=True)

    assert (await site.update("fragile:1")).status == 0
    assert (await site.run("service rollback web")).status == 0
    assert (await site.update("fragile:2")).status == 0
    if "none" not in site.case["flags"]:
        await site.run("node update --availability drain w0")
    await asyncio.sleep(30)

    assert len(site.listening()) == 3 and (await site.run("status")).status == 0
    assert sum(bool(server.probes) for server in site.sockets.values()) == 1


@story(site)
async def test_a_task_error_mentions_the_port_probe_if_the_probe_may_have_crashed_it(site):
    await site.create("", "fragile:0", replicas=1, is_called=True)

    await site.run("service update --force web")

    assert "the empty connection that the port check" in await site.output("service ps --no-trunc web")


@story(site)
async def test_a_task_crashed_by_the_probe_is_not_reported_while_its_replacement_starts(site):
    await site.create("", "fragile:0", replicas=1, is_called=True)
    for host in site.world.hosts.values():
        host.engine.behaviour = lambda _task: Behaviour(start_seconds=2)

    await site.update("fragile:3", "-d")

    for _ in range(20):
        await asyncio.sleep(0.5)
        assert (await site.run("status")).status == 0
    assert sum(bool(server.probes) for server in site.sockets.values()) == 1


@story(site)
async def test_a_release_that_crashes_with_and_without_the_probe_fails_and_later_ones_get_probes(site):
    await site.create()
    await site.update("fragile:0", "-d")
    assert await site.world.until(lambda: len(site.sockets) == 5, seconds=30)
    await asyncio.sleep(1)
    second = [*site.sockets.values()][-1].task
    site.world.hosts[second.node_id].engine.end_task(second.id, 1)
    await asyncio.sleep(2)
    assert "The update of web is paused" in await site.output("status")

    assert (await site.update("web:1")).status == 0
    assert all(server.probes for server in site.listening())


@story(site)
async def test_a_node_that_reports_no_ports_does_not_block_an_update(site):
    site.unobserved_nodes.add("w0")
    await site.create(replicas=4)

    assert (await site.update("web:20")).status == 0
    assert all(task.expected_ports.required == [80] for task in site.operator.running())


@story(site)
async def test_status_names_replicas_that_stop_listening_and_nothing_is_written_meanwhile(site):
    await site.create()
    first, *others = site.listening()

    first.ports.clear()
    await asyncio.sleep(5)
    assert "web has 2 of 3 ready" in await site.output("status")
    before = [task.version.index for task in site.operator.running()]
    await asyncio.sleep(100)
    assert [task.version.index for task in site.operator.running()] == before

    for sockets in others:
        sockets.ports.clear()
    await asyncio.sleep(5)
    assert "web no longer answers" in await site.output("status")

    for sockets in (first, *others):
        sockets.ports.add(80)
    await asyncio.sleep(5)
    assert ((await site.run("status")).status, len(site.sockets)) == (0, 3)


@story(site)
async def test_an_update_begins_with_the_replica_that_is_not_ready(site):
    await site.create(replicas=2)
    last = max(site.operator.running(), key=lambda task: task.slot)
    site.sockets[last.id].ports.clear()
    await asyncio.sleep(5)

    assert (await site.update("web:20")).status == 0
    assert site.fewest == 1


@story(site)
async def test_a_port_that_is_first_called_during_the_update_is_awaited(site):
    await site.run("network create -d overlay net")
    await site.create("--network net")

    await site.update("web:30", "-d")
    await site.add_caller()
    await asyncio.sleep(120)

    assert (site.fewest, len(site.sockets)) == (2, 7)


@story(site)
async def test_a_release_that_closes_its_port_again_replaces_no_second_replica(site):
    await site.create()

    await site.update("web:1", "-d")
    assert await site.world.until(
        lambda: len(site.sockets) == 4 and [*site.sockets.values()][-1].probes, seconds=30
    )
    await asyncio.sleep(2)
    [*site.sockets.values()][-1].ports.clear()
    await asyncio.sleep(610)

    assert "The update of web is paused" in await site.output("status")
    assert len(site.sockets) == 4


@story(site)
async def test_the_compose_key_turns_the_port_check_off(site):
    await site.operator.start(replicas=(1,), has_volumes=False, extension={"no_port_check": True})

    assert [task.expected_ports.is_disabled for task in site.operator.running()] == [True]


@story(site)
async def test_disabling_the_port_check_does_not_resume_an_update_paused_by_a_crash(site):
    await site.create()
    assert "--no-port-check" not in (await site.update("late:60")).stderr

    await site.run("service update -d --no-port-check web")

    assert "The update of web is paused" in await site.output("status")


@story(site)
async def test_scaling_neither_waits_for_a_busy_replica_nor_warns_of_it(site):
    await site.create()
    busy = site.listening()[0]
    busy.accepts, busy.queue = False, [object()]
    await asyncio.sleep(5)
    began = site.world.time()

    result = await site.run("service scale web=4")

    assert (result.status, "not ready" in result.stdout + result.stderr) == (0, False)
    assert site.world.time() - began < 9 and not all(map(is_ready, site.operator.running()))


@story(site)
async def test_a_reboot_ends_only_when_the_replicas_of_its_node_are_ready_again(site):
    await site.create("-p 8000:80 --replicas-max-per-node 1", "web:60", replicas=2)

    assert (await site.run("node reboot w0")).status == 0
    assert (len(site.sockets), len(site.listening())) == (3, 2)


@story(site, {"steady": [9090]})
async def test_a_port_last_called_minutes_ago_is_still_expected_beside_a_constantly_used_one(site):
    await site.create("", "metrics:0", is_called=True)
    (front,) = (sockets for sockets in site.sockets.values() if sockets.called)
    address, site.web_address = site.web_address, ""
    steady = {(address, port) for port in site.case["steady"]}
    for _ in range(3):
        front.called = steady | {(address, 80)}
        await asyncio.sleep(120)
        front.called = set(steady)
        await asyncio.sleep(180)

    result = await site.update("retired:0")

    assert result.status == 1


@asynccontextmanager
async def site_with_routes(name, directory, **case):
    describe = MemberEngine.describe

    async def as_docker(engine):
        description = await describe(engine)
        description.engine.runtime = "docker"
        return description

    with mock.patch.object(MemberEngine, "describe", as_docker):
        async with site(name, directory, **case) as made:
            yield made


@story(site_with_routes)
async def test_a_port_is_not_expected_once_its_route_is_removed(site):
    await site.create("--route a.test:80 --route admin.test:9090", "metrics:0", replicas=2)
    await asyncio.sleep(30)
    await site.output("service update -d --route-rm admin.test web")
    await asyncio.sleep(30)

    next(s for s in site.listening() if s.task.service_name == "web").ports.discard(9090)
    await asyncio.sleep(60)

    tasks = [task for task in site.operator.running() if task.service_name == "web"]
    assert list(map(is_ready, tasks)) == [True, True], await site.output("service ps --no-trunc web")


@story(site, {"flags": "-p 8000:80 -p 8443:443"}, {"flags": "-p 80 -p 443"})
async def test_an_unused_port_is_not_expected_in_place_of_one_that_is_no_longer_published(site):
    await site.create(site.case["flags"])

    result = await site.update("web:1", "--publish-rm 80 --wait-timeout 30s")

    assert result.status == 0, result.stderr


@story(site)
async def test_an_update_goes_on_after_a_tolerated_task_that_never_listens(site):
    await site.create("-p 8000:80 --update-max-failure-ratio 0.5", replicas=2)

    assert (await site.update("loopback:0")).status == 1

    assert "The update is paused" in "\n".join(site.operator.story)


async def deploy_routed(site, name, image):
    service = {"image": image, "x-swarmlet": {"routes": ["shop.invalid:80"], "no_port_check": True}}
    (file := site.directory / "compose.yaml").write_text(json.dumps({"services": {name: service}}))
    return await site.run(f"compose -f {file} -p shop up --pull never --remove-orphans --wait-timeout 45s")


@story(site_with_routes, {"first": "web:0", "status": 1}, {"first": "worker:0", "status": 0})
async def test_a_renamed_service_that_exits_with_0_gets_the_route_only_if_no_server_has_it(site):
    await site.run("swarm update --router-constraint-add node.hostname==none")
    for host in site.world.hosts.values():
        host.engine.behaviour = lambda task: Behaviour(
            run_seconds=1 if "worker" in task.spec.container_spec.image else None
        )
    assert (await deploy_routed(site, "web", site.case["first"])).status == 0
    await asyncio.sleep(15)

    for _ in range(2):
        result = await deploy_routed(site, "site", "worker:0")

        assert result.status == site.case["status"] == len(site.listening())
        assert not result.status or "shop_site.1: ended with exit code 0" in result.stderr


@story(site_with_routes)
async def test_a_server_keeps_its_route_from_a_service_that_exits_with_0_also_between_two_tasks(site):
    await site.run("swarm update --router-constraint-add node.hostname==none")
    for host in site.world.hosts.values():
        host.engine.behaviour = lambda task: Behaviour(
            run_seconds=1 if "worker" in task.spec.container_spec.image else None
        )
    await deploy_routed(site, "web", "web:0")
    task = site.listening()[0].task
    site.world.hosts[task.node_id].engine.end_task(task.id, 137)
    await asyncio.sleep(2)

    result = await deploy_routed(site, "site", "worker:0")

    await asyncio.sleep(30)
    assert (result.status, len(site.listening())) == (1, 1)


@story(site)
async def test_a_project_that_listens_only_on_loopback_is_told_the_key_for_its_file(site):
    web, file = {"image": "loopback:0", "ports": ["8000:80"]}, site.directory / "compose.yaml"

    async def up(**keys):
        file.write_text(json.dumps({"services": {"web": web | keys}}))
        return await site.run(f"compose -f {file} -p shop up --pull never")

    advice = re.search("add `(.*)` to the service", (await up()).stderr)[1]

    assert (await up(**yaml.safe_load(advice))).status == 0


@story(site, {"act": "replicas"}, {"act": "stop"})
async def test_every_deployment_of_a_service_on_loopback_fails(site):
    operator, act = site.operator, site.case["act"]
    await releases.up(operator, status=1, web=releases.service("loopback:0", ports=["8000:80"]))
    if act == "stop":
        await releases.compose(operator, "stop")

    await releases.up(
        operator, status=1, web=releases.service("loopback:0", 1 + (act == "replicas"), ports=["8000:80"])
    )
