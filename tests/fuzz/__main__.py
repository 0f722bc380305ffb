"""Fuzzes one target for some minutes: python -m tests.fuzz TARGET --minutes 10

Prints how many inputs were given, the coverage they reached (with atheris) and where
the inputs are that showed a defect. `--repeat FILE` gives one input again, in this
process, with its traceback. Exits with 1 when something was found.
"""

import argparse
import random
import sys
from pathlib import Path

from tests.fuzz.campaign import run_campaign, run_child
from tests.fuzz.target import Target


def main() -> int:
    options = _options()
    if options.list:
        _list()
        return 0
    if options.repeat is not None:
        _targets()[options.target]().check(options.repeat.read_bytes())
        return 0
    if options.child is not None:
        run_child(
            options.target,
            minutes=options.minutes,
            seed=options.seed,
            keep=options.keep,
            scratch=options.child,
            guided=not options.plain,
        )
        return 0
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1, 2**31)
    keep = options.keep or Path("fuzz-findings") / options.target
    report = run_campaign(
        options.target, minutes=options.minutes, seed=seed, keep=keep, guided=not options.plain
    )
    print(f"{report.text()} (seed {seed})")  # noqa: T201
    for found in report.findings:
        print(f"  {found}: {found.read_text().splitlines()[0]}")  # noqa: T201
        print(f"    repeat: python -m tests.fuzz {options.target} --repeat {found.with_suffix('.input')}")  # noqa: T201
    return 1 if report.findings else 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("target", nargs="?", help="one of --list")
    parser.add_argument("--list", action="store_true", help="what can be fuzzed")
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--keep", type=Path, help="where inputs that showed a defect are kept")
    parser.add_argument("--plain", action="store_true", help="without coverage, also where atheris is there")
    parser.add_argument("--repeat", type=Path, metavar="FILE", help="gives the input in FILE, once")
    parser.add_argument("--child", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child is None and not options.list and options.target not in _targets():
        parser.error(f"no target {options.target}: see --list")
    return options


def _targets() -> dict[str, type[Target]]:
    # Not at the top: in a child they are imported under atheris' eyes.
    from tests.fuzz.catalog import TARGETS

    return TARGETS


def _list() -> None:
    for name, target in _targets().items():
        print(f"{name:20} {target.about}")  # noqa: T201


if __name__ == "__main__":
    sys.exit(main())
