"""Checks where the names of a project's services lead, by the real DNS and balancer tables of each node."""

import asyncio
from collections.abc import Callable

from swarmlet.api import pb
from tests.sim.harness.histories.containers import Container
from tests.sim.harness.histories.exemptions import Exempt
from tests.sim.harness.histories.operator import STACK, HistoryOperator
from tests.sim.harness.histories.settings import MIGRATION
from tests.sim.harness.world.lookups import Resolver

POLL_SECONDS = 1.0
PROPAGATION_SECONDS = 1.5
"""How long the nodes may take to hear of a container. The leader delays changes by 1 s if a node lags."""
type Judge = Callable[[str, bool, str], None]
"""Takes the name of a check, whether it holds, and the details."""
LEADS_TO_REPLICA, STAYS_IN_STACK = NAME_CHECKS = ("name_leads_to_a_ready_replica", "name_stays_in_its_stack")


async def watch_names(operator: HistoryOperator, judge: Judge) -> None:
    """Lets every container of the project look up its services whenever something has changed."""
    world, seen, led_since = operator.world, None, 0.0
    resolvers: dict[Container, Resolver] = {}
    while True:
        await asyncio.sleep(POLL_SECONDS)
        daemons = [host.daemon for host in world.hosts.values() if host.daemon]
        is_led = world.leader() and all(daemon.agent and daemon.agent.is_connected for daemon in daemons)
        led_since = led_since if is_led else world.time()
        if operator.record.exempts(Exempt.NO_LEADER, world.time() < led_since + PROPAGATION_SECONDS):
            continue
        running = [container for container in operator.containers() if container.exit_code is None]
        known = [
            container for container in running if container.started_at < world.time() - PROPAGATION_SECONDS
        ]
        tables = [daemon.proxy.table for daemon in daemons]
        if seen == (known, tables):
            continue
        seen = known, tables
        callers = {(run.task.service_name, run.node, len(run.addresses)): run for run in known}
        for caller in callers.values():
            if caller.task.service_name.startswith(STACK):
                if caller not in resolvers or not resolvers[caller].is_current:
                    resolvers[caller] = Resolver(world, caller.task)
                _check_caller(operator, caller, resolvers[caller], running, known, judge)


def _check_caller(
    operator: HistoryOperator,
    caller: Container,
    resolver: Resolver,
    running: list[Container],
    known: list[Container],
    judge: Judge,
) -> None:
    tasks = operator.world.invariants.truth.view.tasks
    wanted = {task.id for task in tasks if task.desired_state == pb.TASK_STATE_RUNNING and not task.one_off}
    able = (container for container in known if not container.image.startswith(("deaf", "sick")))
    ready = {container.task.service_name for container in able if container.task.id in wanted}
    for key in sorted(operator.files.keys() - {MIGRATION}):
        targets = resolver.targets(key)
        reached = {run.task.service_name for run in running if targets & run.addresses}
        details = f"{key} leads {caller} to {sorted(reached)}"
        judge(STAYS_IN_STACK, all(name.startswith(STACK) for name in reached), details)
        is_removed = operator.record.aims.get(key) == []
        if operator.name(key) in ready and not is_removed:
            judge(LEADS_TO_REPLICA, operator.name(key) in reached, details)
