"""A swarm with the real Control, all of the leader's controllers, and fake agents."""

import asyncio
import random
from contextlib import suppress
from functools import partial

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.compose.convert import Stack
from swarmlet.control.serving.frontend import send_request
from swarmlet.convergence.goal import Goal
from swarmlet.manager.preview import find_losses
from swarmlet.manager.scheduler.trial import try_placement
from swarmlet.node.manager.extensions import FullControl
from swarmlet.stack.deployment import Deployment
from swarmlet.stack.plan import DeploymentPlan, make_plan
from swarmlet.stack.preview import Preview, preview_plan
from swarmlet.stack.state import State, read_state
from tests.unit.control.fakes import FakeAgents, FakeConsensus, FakeLogs, FakeReports
from tests.unit.manager.harness import Cluster

SETTLE_SECONDS = 3600


class Swarm(Cluster):
    def __init__(self, *objects) -> None:
        super().__init__(*objects)
        self.checks.clear()
        self.commit(_use_all_features)
        self.control = FullControl(
            self.store,
            checks=CHECKS,
            now=lambda: self.now,
            rng=random.Random("control"),
            consensus=FakeConsensus(),
            log_source=FakeLogs(),
            report_source=FakeReports(),
            agents=FakeAgents(),
            try_placement=try_placement,
            find_losses=find_losses,
        )
        self.call = partial(send_request, self.control)
        self.run(1)

    def preview(self, stack: Stack, *, prune: bool = True) -> Preview:
        index = self.store.applied_index
        found = asyncio.run(preview_plan(self.call, *self._stack_plan(stack, prune)))
        assert self.store.applied_index == index
        return found

    def deploy(self, stack: Stack, *, prune: bool = True, seconds: float = SETTLE_SECONDS) -> None:
        asyncio.run(Deployment(self._stack_plan(stack, prune)[0], self.call, _AllUp()).run())
        self.run(seconds)

    def deploy_in_order(self, stack: Stack, *, is_interrupted: bool = False) -> list[str]:
        """Waits for dependencies, as commands do; returns the keys of the services that were refused."""
        plan = self._stack_plan(stack, prune=False)[0]
        deployment = Deployment(plan, self.call, _Waiting(self, is_interrupted))
        with suppress(InterruptedError):
            asyncio.run(deployment.run())
        self.run(SETTLE_SECONDS)
        return list(deployment.refused)

    def ask(self, operation: str, **fields):
        """Calls control, and lets the cluster settle."""
        response = asyncio.run(self.call(operation, **fields))
        self.run(SETTLE_SECONDS)
        return response

    def _stack_plan(self, stack: Stack, prune: bool) -> tuple[DeploymentPlan, State]:
        state = asyncio.run(read_state(self.call, stack))
        unwanted = state.services.keys() - {spec.name for spec in stack.services.values()}
        return make_plan(stack, state, remove=unwanted if prune else ()), state


def _use_all_features(transaction) -> None:
    with transaction.edit(transaction.view.cluster()) as cluster:
        cluster.feature_level = FEATURE_LEVEL


class _AllUp:
    """A `Progress` that waits for nothing."""

    def report(self, text: str) -> None: ...

    def warn(self, text: str) -> None: ...

    async def wait_for_former_tasks(self, names) -> None: ...

    def follow(self, key: str, goal: Goal) -> None: ...

    def is_up(self, key: str) -> bool:
        return True

    def has_passed_steps(self, key: str) -> bool:
        return self.is_up(key)

    def has_succeeded(self, key: str) -> bool:
        return self.is_up(key)

    def failure(self, key: str) -> None: ...

    async def wait(self, is_enough) -> None: ...


class _Waiting(_AllUp):
    """A `Progress` that lets the cluster settle, or is interrupted at its first wait."""

    def __init__(self, swarm: Swarm, is_interrupted: bool) -> None:
        self._swarm, self._is_interrupted = swarm, is_interrupted
        self._followed: dict[str, pb.Service] = {}
        self._settled: dict[str, bool] = {}

    def follow(self, key: str, goal: Goal) -> None:
        self._followed[key] = goal.service

    def is_up(self, key: str) -> bool:
        return self._settled.get(key, False)

    def failure(self, key: str):
        return None if self._settled.get(key, True) else ""

    async def wait(self, is_enough) -> None:
        if self._is_interrupted:
            raise InterruptedError
        self._swarm.run(SETTLE_SECONDS)
        for key, deployed in self._followed.items():
            current = self._swarm.service(deployed.spec.name)
            is_paused = current.update_status.state == pb.UPDATE_STATE_PAUSED
            self._settled[key] = current.spec_version == deployed.spec_version and not is_paused
