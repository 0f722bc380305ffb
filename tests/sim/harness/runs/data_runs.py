"""Draws a history of a service's data from a seed, as `history_runs` does. `data_histories` has the acts."""

import random
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from unittest import mock

from swarmlet.backups.scheduled import runner
from tests.sim.harness.data_histories.acts import ACTS, RETRY_SECONDS
from tests.sim.harness.data_histories.model import Model
from tests.sim.harness.data_histories.operator import DockerEngine, RowOperator
from tests.sim.harness.runs.history_runs import DrawnRun, Topic, history_schedule
from tests.sim.harness.runs.operator_schedule import weighted
from tests.sim.harness.runs.schedule import Schedule, Step

LENGTHS = (5, 6, 7, 8, 10)
TOPICS = {
    "methods": Topic("set_method end_proxy_backups"),
    "reading": Topic("set_method verify export export_service"),
    "retention": Topic("set_retention lose_node return_node"),
    "lost nodes": Topic("lose_node return_node recover"),
    "moves": Topic("move cancel_move"),
    "stops": Topic("stop_and_start move_stopped remove_unused_labels", "constraint"),
    "sticky volumes": Topic("stop_and_start create_again", "unpinned sticky"),
    "other volumes": Topic("try_empty_volume set_retention set_method"),
    "releases": Topic("release create_again"),
    "placement": Topic("remove_constraint remove_unused_labels", "constraint"),
    "room": Topic("add_rival cancel_move", "reserves"),
    "maintenance": Topic("pause_node activate_node"),
    "failures": Topic("fail_to_back_up fail_to_restore"),
}


def data_schedule(seed: int) -> Schedule:
    return replace(history_schedule(seed), kind="data")


def _draw(model: Model, rng: random.Random) -> Iterator[tuple[str, dict]]:
    """Yields acts with their arguments. Each is carried out before the next is drawn."""
    topics = rng.sample(list(TOPICS.values()), rng.choice([2, 2, 3]))
    choices = [name for topic in topics for name in topic.choices.split()]
    for name in choices + ["unpinned"] * (rng.random() < 0.3):
        yield "choose", {"name": name}
    yield "create", rng.choice(ACTS["create"].options(model))
    weights = {name: rng.choice([2.0, 4.0]) for topic in topics for name in topic.acts.split()}
    weights |= {"back_up": rng.choice([2, 4]), "restore": rng.choice([2, 4])}
    for _ in range(rng.choice(LENGTHS)):
        name = weighted(rng, {name: weight for name, weight in weights.items() if ACTS[name].options(model)})
        weights[name] *= 0.7
        yield name, rng.choice(ACTS[name].options(model))


class DataRun(DrawnRun):
    """A step that is not possible is skipped."""

    def _classes(self) -> tuple[type, type]:
        return DockerEngine, RowOperator

    async def _carry_out(self, operator: RowOperator) -> None:
        self.counts = operator.counts
        self.counts.update({f"act {name}": 0 for name in ACTS})
        model = operator.model
        with (
            operator.repository.installed(),
            mock.patch.object(runner, "RETRY_DELAY", timedelta(seconds=RETRY_SECONDS)),
        ):
            for name, args in self._steps(lambda rng: _draw(model, rng)):
                if args not in ACTS[name].options(model):
                    continue
                self._played.append(Step(float(len(self._played)), name, args))
                self.counts[f"act {name}"] += 1
                await ACTS[name].perform(operator, **args)
                if model.layout:
                    await operator.finish_act()
                if self.violations:
                    return
