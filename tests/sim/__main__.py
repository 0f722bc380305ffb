"""Searches seeds for violations: python -m tests.sim --seeds 0-999

With `--kind raft` each seed is a schedule of raft alone, with `--kind weak-power` one in
which power fails while something is being written, with `--kind weather` one in which raft
must work on slow disks and bad links, with `--kind cluster` one of whole
clusters, with `--kind placement` one in which services with every rule of placement are
drained, updated and scaled during faults, with `--kind gaps` one of gaps, pauses and slow
syncs, in which no task may stop without need,
with `--kind leaderless` one in which tasks crash while their nodes have no leader,
with `--kind transactions` two or three commands at once, which must act as in some order,
with `--kind release` one of harmless changes while a bad release rolls out,
with `--kind bad-releases` a series of bad releases with default settings,
with `--kind operator` one of an operator's commands for a stack or a Compose
project (only the latter: `--kind project`), with `--kind all` (the default) one of these
by turns. With `--kind history`, a seed gives a service or a project a past of ordinary acts,
and the totals say how often each act, check and exemption applied. `--kind data` does the same with
backups, restores and moves, and `--kind spread` with zones, reservations and failing replicas.

Prints a line per violating seed with the command that replays it, then totals.
Of the schedules that violate the same, the first is made as small as it can be and kept in
a file, which `--replay` plays; not with `--no-shrink`. For the operator, its story is
printed too.
"""

import argparse
import gc
import itertools
import logging
import os
import sys
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import structlog

from tests.sim.harness.runs.schedule import Schedule
from tests.sim.harness.runs.search import MIXTURE, SCHEDULES, Outcome, broken, gist, play, schedule_of, search
from tests.sim.harness.runs.shrink import Shrinking

HASH_SEED = "0"
LINES_MAX = 60
SEED_VARIABLE = "SWARMLET_SIM_SEED"


def main() -> int:
    options = _options()
    restart_with_fixed_hash_seed()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    if options.replay is not None:
        return replay(options)
    # The collection after each seed then skips all that was imported.
    gc.freeze()
    began = time.monotonic()
    outcomes: list[Outcome] = []
    bad = 0
    seen: set[str] = set()
    seconds = None if options.minutes is None else options.minutes * 60
    for outcome in search(
        options.kind, seeds_of(options), jobs=options.jobs, seconds=seconds, without=options.without
    ):
        outcomes.append(outcome)
        if outcome.violations:
            bad += 1
            report(outcome, options)
            if (what := gist(outcome.violations[0])) not in seen:
                # One defect is often found by many seeds.
                seen.add(what)
                print_transcript(shrink(outcome, options) if options.shrink else outcome)
        keep_history(outcome, options)
        # Only the totals are asked for later.
        outcome.history, outcome.story = [], []
    print_counts(outcomes)
    hours = sum(outcome.virtual_seconds for outcome in outcomes) / 3600
    kinds = Counter(outcome.kind for outcome in outcomes)
    say(
        f"{len(outcomes)} seeds ({', '.join(f'{count} {kind}' for kind, count in kinds.items())}), "
        f"{bad} with violations, "
        f"{sum(outcome.acknowledged for outcome in outcomes)} acknowledged writes, "
        f"{hours:.2f} virtual hours, {time.monotonic() - began:.0f} s"
    )
    return 1 if bad else 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--kind", choices=[*SCHEDULES, "all"], default="all")
    parser.add_argument("--seeds", metavar="FIRST-LAST", help="default: 0-99, with --minutes fresh ones")
    parser.add_argument("--minutes", type=float, help="stop after so long")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument(
        "--shrink",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="make violating schedules smaller, one of each sort",
    )
    parser.add_argument("--shrink-minutes", type=float, default=5.0, help="how long, for each (default: 5)")
    parser.add_argument("--out", metavar="DIRECTORY", type=Path, default=Path())
    parser.add_argument("--replay", metavar="FILE", type=Path, help="play a schedule that was kept")
    parser.add_argument("--history", metavar="FILE", type=Path, help="all events of the last seed")
    parser.add_argument(
        "--without", metavar="NAME", action="append", default=[], help="from mutants or operator_mutants"
    )
    return parser.parse_args()


def seeds_of(options: argparse.Namespace) -> Iterable[int]:
    if options.seeds is None and options.minutes is not None:
        first = int(os.environ.get(SEED_VARIABLE) or time.time_ns() // 1_000_000 % 10**9 * len(MIXTURE))
        say(f"fresh seeds from {first} on; the same again with {SEED_VARIABLE}={first}")
        return itertools.count(first)
    first_seed, _, last_seed = (options.seeds or "0-99").partition("-")
    return range(int(first_seed), int(last_seed or first_seed) + 1)


def report(outcome: Outcome, options: argparse.Namespace) -> None:
    say(f"seed {outcome.seed}: {'; '.join(outcome.violations[:3])}")
    say(f"  replay: {outcome.replay}{without(options)}")


def print_counts(outcomes: Iterable[Outcome]) -> None:
    counts: Counter[str] = Counter()
    for outcome in outcomes:
        counts.update(outcome.counts)
    for name, count in counts.items():
        say(f"{count:8} {name}")


def print_transcript(outcome: Outcome) -> None:
    for line in outcome.story:
        say(f"  {line}")


def shrink(outcome: Outcome, options: argparse.Namespace) -> Outcome:
    """Returns the outcome of the smallest schedule."""
    schedule = outcome.played or schedule_of(outcome.kind, outcome.seed)
    with broken(options.without):
        shrinking = Shrinking(schedule, outcome.violations, seconds=options.shrink_minutes * 60)
        small = shrinking.run()
        small_outcome = play(small)
    options.out.mkdir(parents=True, exist_ok=True)
    path = options.out / f"sim-{small.kind}-{small.seed}.json"
    path.write_text(small.to_json() + "\n")
    say(
        f"  {len(schedule.steps)} steps became {len(small.steps)} in {shrinking.tried} attempts:\n"
        f"  {shrinking.violations[0]}"
    )
    lines = str(small).splitlines()
    say("\n".join(f"    {line}" for line in lines[:LINES_MAX]))
    if len(lines) > LINES_MAX:
        say(f"    and {len(lines) - LINES_MAX} more")
    say(f"  replay: python -m tests.sim --replay {path}{without(options)}")
    return small_outcome


def without(options: argparse.Namespace) -> str:
    return "".join(f" --without {name}" for name in options.without)


def replay(options: argparse.Namespace) -> int:
    with broken(options.without):
        outcome = play(Schedule.from_json(options.replay.read_text()))
    keep_history(outcome, options)
    print_transcript(outcome)
    say("\n".join(outcome.violations) or "nothing is violated")
    return 1 if outcome.violations else 0


def keep_history(outcome: Outcome, options: argparse.Namespace) -> None:
    if options.history is not None and outcome.history:
        options.history.write_text("\n".join(outcome.history) + "\n")


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def restart_with_fixed_hash_seed() -> None:
    """Starts this program again with a fixed one: the order in sets of names is part of a schedule."""
    if os.environ.get("PYTHONHASHSEED") != HASH_SEED:
        environment = {**os.environ, "PYTHONHASHSEED": HASH_SEED}
        os.execve(sys.executable, [sys.executable, "-m", "tests.sim", *sys.argv[1:]], environment)


if __name__ == "__main__":
    raise SystemExit(main())
