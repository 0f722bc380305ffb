"""Tries a seeded sample of mutants of one part of the core, or with --modules all mutants of some modules.

A survivor needs a test, shows code that can go, or belongs in tools/mutation/equivalent.txt. The status is 1
if less than 90 % of the mutants that are not equivalent are caught, or less than 95 % of those of a whole
module. Run it in the root of the checkout, after `pip install -c requirements.lock -e '.[dev,mutation]'`.
"""

import argparse
import difflib
import os
import queue
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tools.mutation.equivalents import EQUIVALENT, read_equivalents
from tools.mutation.forks import Catch, with_tests
from tools.mutation.modules import MODULES
from tools.mutation.mutants import Mutant, mutants_of, sample
from tools.mutation.parts import PARTS
from tools.mutation.runs import Copy, choose, record

CAUGHT_SHARE_MIN = 0.9
MODULE_CAUGHT_SHARE_MIN = 0.95


def main() -> int:
    options = _parser().parse_args()
    return _measure_sample(options) if options.modules is None else _measure_modules(options)


def _measure_sample(options: argparse.Namespace) -> int:
    sources = PARTS[options.part].source_files()
    every = _find_mutants(options.files or sources, options.mutants)
    mutants = [every[name] for name in options.mutants] or sample(every.values(), options.seed, options.size)
    tried = _without_equivalent(mutants)

    caught = sum(_try_all(tried, sources, options))

    print(_summary(caught, tried, mutants))
    return int(caught < CAUGHT_SHARE_MIN * len(tried))


def _measure_modules(options: argparse.Namespace) -> int:
    paths = options.modules or list(MODULES)
    every = _find_mutants(paths, options.mutants)
    chosen = [every[name] for name in options.mutants or every]
    summaries, status = [], 0
    for path in dict.fromkeys(mutant.path for mutant in chosen):
        # The test that has caught one mutant mostly catches its neighbour too.
        mutants = sorted((mutant for mutant in chosen if mutant.path == path), key=lambda mutant: mutant.line)
        tried = _without_equivalent(mutants)
        caught = sum(with_tests(path, options.tests or MODULES[path], partial(_try_each, tried)))
        summaries.append(f"{path}: {_summary(caught, tried, mutants)}")
        status |= caught < MODULE_CAUGHT_SHARE_MIN * len(tried)
    print("\n".join(summaries))
    return status


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tools.mutation", description=__doc__)
    parser.add_argument("mutants", nargs="*", metavar="ID", help="try these mutants, and no sample")
    parser.add_argument(
        "--modules",
        nargs="*",
        choices=MODULES,
        metavar="FILE",
        help="try all mutants of these files of tools/mutation/modules.py, or of all of them, one at a time",
    )
    parser.add_argument("--part", choices=PARTS, default="planning", help="see tools/mutation/parts.py")
    parser.add_argument("--files", nargs="+", help="take mutants only from these of the source files")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--size", type=int, default=100, help="how many mutants the sample has")
    parser.add_argument("--seconds", type=float, default=15, help="processor time for one mutant's tests")
    parser.add_argument("--tests", nargs="+", help="run these tests on each mutant, whichever lines they run")
    parser.add_argument("--jobs", type=int, default=(os.cpu_count() or 1) + 1)
    return parser


def _find_mutants(paths: Sequence[str], requested: Sequence[str]) -> dict[str, Mutant]:
    """Returns the mutants of the files by id. Exits if a requested or an equivalent one does not exist."""
    every = {mutant.id: mutant for path in paths for mutant in mutants_of(path)}
    advice = "A mutant gets another id when its line changes"
    if unknown := [name for name in requested if name not in every]:
        sys.exit(f"no such mutant: {', '.join(unknown)}. {advice}")
    if stale := [entry.id for entry in read_equivalents() if entry.path in paths and entry.id not in every]:
        sys.exit(f"{EQUIVALENT.name} has outdated ids: {', '.join(stale)}. {advice}")
    return every


def _without_equivalent(mutants: Sequence[Mutant]) -> list[Mutant]:
    equivalent = {entry.id for entry in read_equivalents()}
    return [mutant for mutant in mutants if mutant.id not in equivalent]


def _try_each(mutants: Sequence[Mutant], catch: Catch) -> list[bool]:
    verdicts = []
    for mutant in mutants:
        failure = catch(mutant.apply(Path(mutant.path).read_text(encoding="utf-8")))
        _print_verdict(mutant, failure)
        verdicts.append(bool(failure))
    return verdicts


def _try_all(mutants: Sequence[Mutant], sources: Sequence[str], options: argparse.Namespace) -> list[bool]:
    tests = [] if options.tests else record(PARTS[options.part].test_files(), sources, options.jobs)
    idle: queue.SimpleQueue[Copy] = queue.SimpleQueue()

    def is_caught(mutant: Mutant) -> bool:
        copy = idle.get()
        try:
            if options.tests:
                failure = copy.run(mutant, options.tests, options.seconds)
            else:
                failure = copy.catch(mutant, choose(mutant, tests, options.seconds))
        finally:
            idle.put(copy)
        _print_verdict(mutant, failure)
        return bool(failure)

    # A short path, since tests make sockets below it.
    with tempfile.TemporaryDirectory(prefix="mut") as scratch, ThreadPoolExecutor(options.jobs) as pool:
        for number in range(min(options.jobs, len(mutants))):
            idle.put(Copy(Path(scratch, str(number))))
        return list(pool.map(is_caught, mutants))


def _print_verdict(mutant: Mutant, failure: str) -> None:
    verdict = f"caught by {failure}" if failure else f"SURVIVED\n{_difference(mutant)}"
    print(f"{mutant.id} {mutant.path}:{mutant.line} {verdict}\n", end="", flush=True)


def _summary(caught: int, tried: Sequence[Mutant], mutants: Sequence[Mutant]) -> str:
    return f"{caught} of {len(tried)} mutants caught; {len(mutants) - len(tried)} more are equivalent"


def _difference(mutant: Mutant) -> str:
    source = Path(mutant.path).read_text(encoding="utf-8")
    lines = difflib.unified_diff(source.splitlines(), mutant.apply(source).splitlines(), n=0, lineterm="")
    return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in list(lines)[3:])


if __name__ == "__main__":
    sys.exit(main())
