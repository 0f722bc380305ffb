"""The real Control before all of the leader's controllers, with agents that do as they are told."""

from __future__ import annotations

import asyncio
import random
from functools import partial

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.compose.convert import Stack
from swarmlet.control.control import Control
from swarmlet.control.frontend import send_request
from swarmlet.manager.scheduler.trial import try_placement
from swarmlet.stack.deployment import Deployment
from swarmlet.stack.plan import Plan, make_plan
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
        self.control = Control(
            self.store,
            now=lambda: self.now,
            rng=random.Random("control"),
            consensus=FakeConsensus(),
            log_source=FakeLogs(),
            report_source=FakeReports(),
            agents=FakeAgents(),
            try_placement=try_placement,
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

    def _stack_plan(self, stack: Stack, prune: bool) -> tuple[Plan, State]:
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

    def follow(self, key: str, service: pb.Service, *, is_changed: bool, must_complete: bool) -> None: ...

    def is_up(self, key: str) -> bool:
        return True

    def failure(self, key: str) -> None: ...

    async def wait(self, is_enough) -> None: ...
