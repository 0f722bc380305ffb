"""Plays schedules of every kind, one by one or in several processes, and says what they violated."""

import gc
import itertools
import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from multiprocessing import get_context
from typing import cast

import structlog

from tests.sim.harness.operators import operator_mutants
from tests.sim.harness.raft import mutants
from tests.sim.harness.runs.bad_release_runs import bad_release_schedule, play_bad_releases
from tests.sim.harness.runs.budget_runs import budget_schedule, play_budget, release_schedule
from tests.sim.harness.runs.cluster_runs import ClusterRun
from tests.sim.harness.runs.cluster_schedule import cluster_schedule
from tests.sim.harness.runs.data_runs import DataRun, data_schedule
from tests.sim.harness.runs.history_runs import HistoryRun, history_schedule
from tests.sim.harness.runs.leaderless_runs import leaderless_schedule, play_leaderless
from tests.sim.harness.runs.operator_runs import OperatorRun
from tests.sim.harness.runs.operator_schedule import operator_schedule
from tests.sim.harness.runs.partition_runs import gap_schedule, play_gaps
from tests.sim.harness.runs.placement_schedule import placement_schedule
from tests.sim.harness.runs.project_schedule import project_schedule
from tests.sim.harness.runs.raft_degraded_runs import play_weather, weather_schedule
from tests.sim.harness.runs.raft_runs import play_raft, raft_schedule, weak_power_schedule
from tests.sim.harness.runs.schedule import Schedule
from tests.sim.harness.spread.run import SpreadRun, spread_schedule
from tests.sim.harness.transactions.run import play_transactions, transaction_schedule
from tests.sim.harness.world.clock import run_virtually

SCHEDULES: dict[str, Callable[[int], Schedule]] = {
    "raft": raft_schedule,
    "weak-power": weak_power_schedule,
    "weather": weather_schedule,
    "cluster": cluster_schedule,
    "placement": placement_schedule,
    "budget": budget_schedule,
    "release": release_schedule,
    "bad-releases": bad_release_schedule,
    "gaps": gap_schedule,
    "leaderless": leaderless_schedule,
    "transactions": transaction_schedule,
    "operator": lambda seed: project_schedule(seed) if seed % 4 == 1 else operator_schedule(seed),
    "project": project_schedule,
    "history": history_schedule,
    "data": data_schedule,
    "spread": spread_schedule,
}
MIXTURE = ("cluster", "raft", "raft", "raft", "weak-power", "operator", "gaps", "weather", "placement")
"""The kinds of a search of all kinds, by turns."""
TURNS_MIN = 2
"""How many rounds of `MIXTURE` are played even if the time is over."""


@dataclass
class Outcome:
    """What came of one schedule."""

    kind: str
    seed: int
    violations: list[str]
    acknowledged: int = 0
    virtual_seconds: float = 0.0
    history: list[str] = field(default_factory=list)
    story: list[str] = field(default_factory=list)
    """The operator's part of the history."""
    counts: Counter[str] = field(default_factory=Counter)
    """How often each act and each check ran."""
    played: Schedule | None = None
    """The steps, if they were drawn during the run."""

    @property
    def replay(self) -> str:
        return f"python -m tests.sim --kind {self.kind} --seeds {self.seed}"


def play(schedule: Schedule) -> Outcome:
    """Plays a schedule on a new virtual clock, and returns its outcome."""
    with without_collection():
        players = {
            "cluster": _play_cluster,
            "placement": _play_cluster,
            "budget": _play_budget,
            "release": _play_budget,
            "bad-releases": _play_budget,
            "gaps": _play_gaps,
            "leaderless": _play_gaps,
            "transactions": lambda played: Outcome(played.kind, played.seed, play_transactions(played)),
            "operator": _play_operator,
            "project": _play_operator,
            "history": _play_history,
            "data": _play_history,
            "spread": _play_history,
        }
        return players.get(schedule.kind, _play_raft)(schedule)


@contextmanager
def without_collection() -> Iterator[None]:
    """Disables the garbage collector, which would run the cleanup of killed processes at random times."""
    is_collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if is_collecting:
            gc.enable()
        gc.collect()


def _play_raft(schedule: Schedule) -> Outcome:
    player = play_weather if schedule.kind == "weather" else play_raft
    world = run_virtually(lambda: player(schedule))
    return Outcome(
        schedule.kind, schedule.seed, world.violations, len(world.acknowledged), world.lasted_seconds
    )


def _play_cluster(schedule: Schedule) -> Outcome:
    run = run_virtually(lambda: ClusterRun(schedule).go())
    return Outcome(
        schedule.kind, schedule.seed, run.violations, len(run.promises.done), run.lasted_seconds, run.history
    )


def _play_gaps(schedule: Schedule) -> Outcome:
    player = play_leaderless if schedule.kind == "leaderless" else play_gaps
    checker = run_virtually(lambda: player(schedule)).invariants
    return Outcome(
        schedule.kind,
        schedule.seed,
        checker.violations,
        len(checker.operations),
        schedule.seconds,
        checker.history,
    )


def _play_budget(schedule: Schedule) -> Outcome:
    player = play_bad_releases if schedule.kind == "bad-releases" else play_budget
    operator = run_virtually(lambda: player(schedule))
    checker, stops = operator.world.invariants, operator.checker.stops
    return Outcome(
        schedule.kind,
        schedule.seed,
        checker.violations,
        stops,
        schedule.seconds,
        checker.history,
        operator.story,
    )


def _play_operator(schedule: Schedule) -> Outcome:
    return _outcome_of(run_virtually(OperatorRun(schedule).go))


def _play_history(schedule: Schedule) -> Outcome:
    new_run = {"data": DataRun, "spread": SpreadRun}.get(schedule.kind, HistoryRun)
    run = run_virtually(new_run(schedule).go)
    return replace(_outcome_of(run), counts=run.counts, played=run.played)


def _outcome_of(run: OperatorRun) -> Outcome:
    return Outcome(
        run.schedule.kind,
        run.schedule.seed,
        run.violations,
        run.acknowledged,
        run.lasted_seconds,
        run.history,
        run.story,
    )


def schedule_of(kind: str, seed: int) -> Schedule:
    return SCHEDULES[kind](seed)


def kind_of(kind: str, seed: int) -> str:
    """Returns `kind`, or for "all" the kind that `MIXTURE` assigns to this seed."""
    return MIXTURE[seed % len(MIXTURE)] if kind == "all" else kind


def play_seed(kind: str, seed: int, without: Sequence[str] = ()) -> Outcome:
    """Plays one seed of one kind, without the corrections that are named."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with broken(without):
        return play(schedule_of(kind_of(kind, seed), seed))


def broken(without: Sequence[str]) -> ExitStack:
    """Takes corrections away, by their names in `mutants` or `operator_mutants`, while the stack is open."""
    with ExitStack() as stack:
        for name in without:
            mutant = getattr(operator_mutants, name, None) or getattr(mutants, name)
            stack.enter_context(cast(AbstractContextManager[None], mutant()))
        return stack.pop_all()


def search(
    kind: str,
    seeds: Iterable[int],
    *,
    jobs: int = 1,
    seconds: float | None = None,
    without: Sequence[str] = (),
) -> Iterator[Outcome]:
    """Plays seeds until there are no more or the time is over: a few in any case, and what was begun."""
    end = float("inf") if seconds is None else time.monotonic() + seconds
    left = iter(seeds)
    in_time = itertools.chain(
        itertools.islice(left, TURNS_MIN * len(MIXTURE)),
        itertools.takewhile(lambda _: time.monotonic() < end, left),
    )
    if jobs <= 1:
        for seed in in_time:
            yield play_seed(kind, seed, without)
        return
    # Not forked: a copy of this process would go on with whatever it holds.
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
        playing: set[Future[Outcome]] = set()
        for seed in in_time:
            playing.add(pool.submit(play_seed, kind, seed, tuple(without)))
            while len(playing) >= jobs:
                done, playing = wait(playing, return_when=FIRST_COMPLETED)
                for future in done:
                    yield future.result()
        for future in playing:
            yield future.result()


def gist(violation: str) -> str:
    """Strips names, numbers and values from a violation, so that those of one defect compare equal."""
    text = re.sub(r"\([^)]*\)|\[[^]]*\]|\{[^}]*\}|b?'[^']*'", "", violation)
    return " ".join(word for word in text.split() if re.fullmatch(r"[a-z]{1,4}|[a-z]{6,}", word))
