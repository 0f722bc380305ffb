"""Tries a seeded sample of mutants of one part of the core on the tests that run them.

A survivor needs a test, shows code that can go, or belongs in tools/mutation/equivalent.txt. The status is 1
if less than 90 % of the mutants that are not equivalent are caught. Run it in the root of the checkout, after
`pip install -c requirements.lock -e '.[dev,mutation]'`.
"""

from __future__ import annotations

import argparse
import difflib
import os
import queue
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tools.mutation.mutants import Mutant, mutants_of, sample
from tools.mutation.parts import PARTS
from tools.mutation.runs import Copy, choose, record

EQUIVALENT = Path(__file__).with_name("equivalent.txt")
CAUGHT_SHARE_MIN = 0.9


def main() -> int:
    options = _parser().parse_args()
    sources = PARTS[options.part].source_files()
    every = {mutant.id: mutant for source in options.files or sources for mutant in mutants_of(source)}
    if unknown := [name for name in options.mutants if name not in every]:
        sys.exit(f"no such mutant: {', '.join(unknown)}. A mutant gets another id when its line changes")
    mutants = [every[name] for name in options.mutants] or sample(every.values(), options.seed, options.size)
    lines = EQUIVALENT.read_text(encoding="utf-8").splitlines()
    equivalent = {line.split()[0] for line in lines if line and not line.startswith("#")}
    tried = [mutant for mutant in mutants if mutant.id not in equivalent]

    caught = sum(_try_all(tried, sources, options))

    print(f"{caught} of {len(tried)} mutants caught; {len(mutants) - len(tried)} more are equivalent")
    return int(caught < CAUGHT_SHARE_MIN * len(tried))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tools.mutation", description=__doc__)
    parser.add_argument("mutants", nargs="*", metavar="ID", help="try these mutants, and no sample")
    parser.add_argument("--part", choices=PARTS, default="planning", help="see tools/mutation/parts.py")
    parser.add_argument("--files", nargs="+", help="take mutants only from these of the source files")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--size", type=int, default=100, help="how many mutants the sample has")
    parser.add_argument("--seconds", type=float, default=15, help="processor time for one mutant's tests")
    parser.add_argument("--tests", nargs="+", help="run these tests on each mutant, whichever lines they run")
    parser.add_argument("--jobs", type=int, default=(os.cpu_count() or 1) + 1)
    return parser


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
        verdict = f"caught by {failure}" if failure else f"SURVIVED\n{_difference(mutant)}"
        print(f"{mutant.id} {mutant.path}:{mutant.line} {verdict}\n", end="", flush=True)
        return bool(failure)

    # A short path, since tests make sockets below it.
    with tempfile.TemporaryDirectory(prefix="mut") as scratch, ThreadPoolExecutor(options.jobs) as pool:
        for number in range(min(options.jobs, len(mutants))):
            idle.put(Copy(Path(scratch, str(number))))
        return list(pool.map(is_caught, mutants))


def _difference(mutant: Mutant) -> str:
    source = Path(mutant.path).read_text(encoding="utf-8")
    lines = difflib.unified_diff(source.splitlines(), mutant.apply(source).splitlines(), n=0, lineterm="")
    return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in list(lines)[3:])


if __name__ == "__main__":
    sys.exit(main())
