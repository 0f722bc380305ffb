"""An operator's work on a stack: one seed is one series of real commands, and of faults during them.

`operator_schedule` makes the series, `stack_operator` and `data_operator` carry it out in a `terminal`, and
`deployment_invariants` and `volumes` judge it. For a Compose project, these are `project_schedule`,
`project_operator` and `ledger`.
"""

import random
import tempfile
import traceback
from pathlib import Path

from tests.sim.harness.checks.ledger import DatabaseEngine
from tests.sim.harness.operators.data_operator import DataOperator
from tests.sim.harness.operators.project_operator import ProjectOperator
from tests.sim.harness.operators.shop import ShopEngine
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.world.cluster_world import ClusterWorld


class OperatorRun:
    """One run and what came of it. It ends after the first step with a violation."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.violations: list[str] = []
        self.history: list[str] = []
        self.story: list[str] = []
        """Commands with their output, faults, starts of tasks, and violations."""
        self.acknowledged = 0
        self.lasted_seconds = 0.0

    async def go(self) -> OperatorRun:
        engine, new_operator = self._classes()
        world = ClusterWorld(self.schedule.seed, new_engine=engine, **self.schedule.world)
        self.violations, self.history = world.invariants.violations, world.invariants.history
        with exceptions_are_violations(world), tempfile.TemporaryDirectory(prefix="operator-") as directory:
            operator = new_operator(world, Path(directory), random.Random(f"commands {self.schedule.seed}"))
            try:
                await world.form()
                await self._carry_out(operator)
            except Exception as error:
                # Such as a command that ends with a traceback: the search must name the seed, and go on.
                world.invariants.violation(f"{error!r}\n{traceback.format_exc()}")
            finally:
                lines = [*operator.story, *(line for line in self.history if " VIOLATION " in line)]
                self.story = sorted(lines, key=lambda line: float(line.split()[0]))
                self.acknowledged = len(world.invariants.operations)
                self.lasted_seconds = world.time() - world.began
                operator.close()
        return self

    def _classes(self) -> tuple[type, type]:
        """Returns the classes of the engines and of the operator."""
        is_project = self.schedule.kind == "project"
        return (DatabaseEngine, ProjectOperator) if is_project else (ShopEngine, DataOperator)

    async def _carry_out(self, operator: DataOperator | ProjectOperator) -> None:
        faults: list[Step] = []
        for step in self.schedule.steps:
            if step.is_fault:
                faults.append(step)
                continue
            await operator.carry_out(step, faults)
            faults = []
            if self.violations:
                return
        await operator.finish()
