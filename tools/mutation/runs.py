"""Runs the tests that reach a mutant, on a copy of the checkout that has it."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from tools.mutation.mutants import Mutant
from tools.mutation.names import digest

RECORDS = Path("build/mutation")
"""Which lines the tests of a file run, by its content and the sources' folders. An old record can only lower
the score."""
COPIED = ("swarmlet", "tests")
MEMORY_BYTES_MAX = 8 << 30
SECONDS_FACTOR = 4
"""A mutant is taken to loop once its tests have used this many times their usual processor time."""
START_SECONDS = 20
HANG_SECONDS = 900
"""For a run that neither works nor ends, as when a thread outlives the tests."""

_PLUGINS = ("pytest_asyncio.plugin", "pytest_timeout", "tools.mutation.plugin", "no:cacheprovider")
_OWN_NETWORK = 'ip link set lo up && mkdir -p /run/netns && mount -t tmpfs none /run/netns && exec "$@"'
# Root's mutant may fail to enter a test's namespace, and would then change the machine's routes and firewall.
_ISOLATED = ("unshare", "--net", "--mount", "sh", "-c", _OWN_NETWORK, "sh") if os.geteuid() == 0 else ()
_OPTIONS = ("-qx", "--tb=line", "-rfE", *(f"-p{name}" for name in _PLUGINS))
_PYTEST = (*_ISOLATED, sys.executable, "-m", "pytest", *_OPTIONS)
_ENVIRONMENT = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONDONTWRITEBYTECODE": ""}
_run = partial(subprocess.run, env=_ENVIRONMENT, capture_output=True, text=True)


@dataclass(frozen=True)
class RecordedTest:
    id: str
    seconds: float
    lines: dict[str, frozenset[str]]
    """The names of the lines that it runs, by source file."""

    @property
    def file(self) -> str:
        return self.id.partition("::")[0]


def record(files: Sequence[str], sources: Sequence[str], jobs: int) -> list[RecordedTest]:
    """Returns the tests of these files, after running those that have no record. Exits if one fails."""
    RECORDS.mkdir(parents=True, exist_ok=True)
    folders = sorted({str(Path(source).parent) for source in sources})
    records = {file: RECORDS / f"{digest(file, Path(file).read_bytes(), folders)}.json" for file in files}

    def run(batch: Sequence[str]) -> None:
        with tempfile.NamedTemporaryFile() as output:
            options = [f"--record={output.name}", *(f"--record-in={source}" for source in sources)]
            done = _run([*_PYTEST, *options, *batch])
            if done.returncode != 0:
                sys.exit(f"the tests fail without a mutant:\n{done.stdout}{done.stderr}")
            tests = json.load(output)
        for file in batch:
            records[file].write_text(json.dumps([test for test in tests if test["id"].startswith(file)]))

    missing = [file for file, path in records.items() if not path.exists()]
    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(run, (missing[start : start + 4] for start in range(0, len(missing), 4))))
    return [
        RecordedTest(test["id"], test["seconds"], {k: frozenset(v) for k, v in test["lines"].items()})
        for path in records.values()
        for test in json.loads(path.read_text())
    ]


def choose(mutant: Mutant, tests: Sequence[RecordedTest], seconds: float) -> list[RecordedTest]:
    """Returns the quickest tests that run the mutant's line, and then its function, for `seconds` in all.

    The line alone is not enough: Python reports none for some, such as those within a tuple of constants.
    """
    in_file = [test for test in tests if mutant.path in test.lines]
    in_function = [test for test in in_file if not mutant.function.isdisjoint(test.lines[mutant.path])]
    chosen = []
    for test in sorted(
        in_function or in_file,
        key=lambda test: (mutant.line_name not in test.lines[mutant.path], test.seconds),
    ):
        if seconds <= 0:
            break
        chosen.append(test)
        seconds -= test.seconds
    return chosen


class Copy:
    """A copy of the checkout in a new directory, for one mutant at a time."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir()
        for entry in Path.cwd().iterdir():
            if entry.name in COPIED:
                shutil.copytree(entry, directory / entry.name)
            elif not entry.name.startswith("."):
                (directory / entry.name).symlink_to(entry)

    def catch(self, mutant: Mutant, tests: Sequence[RecordedTest]) -> str:
        """Returns the first of the tests that fails with the mutant; empty if all pass."""
        # Importing all files takes longer than most tests do, and those beside the module mostly suffice.
        folder = Path("tests/unit", *Path(mutant.path).parent.parts[1:])
        near = [test for test in tests if Path(test.file).is_relative_to(folder)]
        far = [test for test in tests if not Path(test.file).is_relative_to(folder)]
        return self._run_listed(mutant, near) or self._run_listed(mutant, far)

    def _run_listed(self, mutant: Mutant, tests: Sequence[RecordedTest]) -> str:
        if not tests:
            return ""
        listed = self._directory / "chosen.json"
        listed.write_text(json.dumps([test.id for test in tests]))
        arguments = [f"--only={listed}", *dict.fromkeys(test.file for test in tests)]
        return self.run(mutant, arguments, sum(test.seconds for test in tests))

    def run(self, mutant: Mutant, arguments: Sequence[str], usual_seconds: float) -> str:
        """Runs pytest on the mutant, and returns what failed first; empty if nothing did."""
        limits = [f"--cpu={int(SECONDS_FACTOR * usual_seconds) + START_SECONDS}:", f"--as={MEMORY_BYTES_MAX}"]
        command = ["prlimit", "--core=0", *limits, *_PYTEST, f"--basetemp={self._directory}.tmp", *arguments]
        source = Path(mutant.path).read_text(encoding="utf-8")
        self._write(mutant.path, mutant.apply(source))
        try:
            done = _run(command, cwd=self._directory, timeout=HANG_SECONDS)
        except subprocess.TimeoutExpired:
            return "a hang"
        finally:
            self._write(mutant.path, source)
        if done.returncode == pytest.ExitCode.OK:
            return ""
        if done.returncode == -signal.SIGXCPU:
            return "an endless loop"
        if failure := re.search(r"^(?:FAILED|ERROR) (tests/\S+)", done.stdout, re.MULTILINE):
            return failure[1]
        if "while loading conftest" in done.stderr:
            return "an import"
        raise RuntimeError(f"pytest gave no verdict on {mutant.id}:\n{done.stdout}{done.stderr}")

    def _write(self, path: str, source: str) -> None:
        (self._directory / path).write_text(source, encoding="utf-8")
        # Python would trust the compiled file if the size is the same, and the second.
        Path(cache_from_source(str(self._directory / path))).unlink(missing_ok=True)
