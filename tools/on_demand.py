"""Runs the long suites in parts, and continues where an earlier run on the same sources has stopped.

A part is a file of tests, or a command. Each part that passes is recorded in build/on-demand, under the id
of the checkout's content. The suites need root and what `.ci/run --on-demand` installs: a part that skips a
test has failed.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from threading import Event

ROOT = Path(__file__).resolve().parent.parent
SUITES = ("slow", "deploy", "ipvs", "side_by_side", "torture", "twin", "qemu", "vagrant", "long_run")
COMMANDS = {
    # With Debian's client, which is no newer than its engine.
    "side_by_side": [
        "env",
        f"PATH=/usr/bin:{os.environ['PATH']}",
        sys.executable,
        "-m",
        "tests.side_by_side",
    ],
    "torture": [sys.executable, "-m", "tests.torture", "--minutes=2", "--seed=1"],
    "long_run": [sys.executable, "-m", "tests.long_run"],
}
TWIN_SEEDS = ("201-214", "215-228", "229-242")
SPLIT_FILES = ("tests/deploy/test_node_upgrade.py",)
"""Too long for one part. Their tests share no machines, so each is a part."""
PYTEST = (sys.executable, "-m", "pytest", "-p", "no:cacheprovider")
_NO_TESTS = 5
"""pytest's exit status if a file has no test with the marker."""


@dataclass(frozen=True)
class Part:
    name: str
    command: Sequence[str]

    @property
    def file_name(self) -> str:
        return re.sub(r"[^\w.-]+", "-", self.name)


class Runner:
    """Runs parts, and keeps the output of each in `records`: as NAME.log, or as NAME.passed."""

    def __init__(self, records: Path) -> None:
        self._records = records
        self._is_interrupted = Event()

    def has_passed(self, part: Part) -> bool:
        return (self._records / f"{part.file_name}.passed").exists()

    def run(self, parts: Iterable[Part], jobs: int) -> None:
        """Runs the parts that have not passed yet, `jobs` at a time."""
        with ThreadPoolExecutor(jobs) as pool:
            try:
                list(pool.map(self._run_part, [part for part in parts if not self.has_passed(part)]))
            except KeyboardInterrupt:
                # The running parts have the signal too, and remove their labs.
                self._is_interrupted.set()
                raise

    def _run_part(self, part: Part) -> None:
        if self._is_interrupted.is_set():
            return
        log = self._records / f"{part.file_name}.log"
        _say(f"{part.name}: has begun")
        began = time.monotonic()
        with log.open("w") as output:
            done = subprocess.run(
                part.command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False
            )
        minutes = (time.monotonic() - began) / 60
        text = log.read_text(errors="replace")
        if done.returncode == 0 and not re.search(r"\d skipped.*\n\Z", text):
            log.rename(log.with_suffix(".passed"))
            _say(f"{part.name}: passed in {minutes:.1f} min")
        else:
            _say(f"{text}{part.name}: FAILED in {minutes:.1f} min")


def parts_of(suite: str) -> list[Part]:
    if suite in COMMANDS:
        return [Part(suite, COMMANDS[suite])]
    if suite == "twin":
        twin = [sys.executable, "-m", "tests.twin", "--jobs=6"]
        return [Part(f"twin {seeds}", [*twin, f"--seeds={seeds}"]) for seeds in TWIN_SEEDS]
    places = dict.fromkeys(map(_place_of, _tests_marked(suite)))
    return [Part(f"{suite} {place}", [*PYTEST, "--durations=3", "-m", suite, place]) for place in places]


def content_id() -> str:
    """Returns git's id of the checkout's files, with uncommitted changes."""
    with tempfile.TemporaryDirectory() as scratch:
        environment = os.environ | {"GIT_INDEX_FILE": f"{scratch}/index"}
        git = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
        # Nothing is to be written to the repository: this may run as root in a user's checkout.
        environment["GIT_OBJECT_DIRECTORY"] = scratch
        subprocess.run([*git, "add", "--all"], env=environment, check=True)
        return subprocess.check_output([*git, "write-tree"], env=environment, text=True)[:12]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="tools/on_demand.sh", description=__doc__)
    parser.add_argument(
        "suites", nargs="*", metavar="SUITE", help=f"{', '.join(SUITES)}; default: all but long_run"
    )
    parser.add_argument("--only", default="", metavar="TEXT", help="only parts with this in their names")
    parser.add_argument("--list", action="store_true", help="show the parts and which have passed")
    parser.add_argument("--again", action="store_true", help="forget what has passed")
    options = parser.parse_args(arguments)
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"no such suite: {', '.join(sorted(unknown))}")
    suites = {
        suite: [part for part in parts_of(suite) if options.only in part.name]
        for suite in options.suites or SUITES[:-1]
    }
    parts = [part for suite in suites.values() for part in suite]
    if not parts:
        parser.error(f"no part has {options.only!r} in its name; --list shows them")
    records = ROOT / "build/on-demand" / content_id()
    if options.again:
        shutil.rmtree(records, ignore_errors=True)
    records.mkdir(parents=True, exist_ok=True)
    runner = Runner(records)
    if not options.list:
        _say(f"The output of each part is in {records}")
        for suite, own in suites.items():
            runner.run(own, _jobs(suite))
    missing = [part for part in parts if not runner.has_passed(part)]
    for part in parts if options.list else missing:
        _say(f"{'not passed' if part in missing else 'passed':10}  {part.name}")
    _say(f"{len(parts) - len(missing)} of {len(parts)} parts have passed on these sources")
    return 1 if missing and not options.list else 0


def _jobs(suite: str) -> int:
    """The hosts of `slow` mostly wait. Emulated machines need the processors to themselves."""
    return int(os.environ.get("CHECK_JOBS") or os.cpu_count() or 1) if suite in ("slow", "ipvs") else 1


def _tests_marked(marker: str) -> list[str]:
    """Returns the ids of the tests with this marker. To save time, only files that name it are collected."""
    files = sorted((ROOT / "tests").rglob("test_*.py"))
    places = ["tests/ipvs"] if marker == "ipvs" else [f for f in files if f"mark.{marker}" in f.read_text()]
    listing = [*PYTEST, "--collect-only", "-q", "-m", marker, *places]
    done = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode not in (0, _NO_TESTS):
        raise SystemExit(f"cannot list the tests of {marker}:\n{done.stdout}{done.stderr}")
    # The ids of tests that run under QEMU name their file after the directory: see tests/ipvs/conftest.py.
    lines = (line.replace("tests/ipvs::", "tests/ipvs/") for line in done.stdout.splitlines())
    return [line for line in lines if line.startswith("tests/") and "::" in line]


def _place_of(test_id: str) -> str:
    file = test_id.partition("::")[0]
    return test_id if file in SPLIT_FILES else file


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    try:
        raise SystemExit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        raise SystemExit("Interrupted. The same command continues with the parts that are left.") from None
