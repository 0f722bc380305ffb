"""Runs the tests of this directory in a kernel that has IPVS, and reports each as if it ran here.

Where this kernel has IPVS they just run. Elsewhere Debian's stock kernel is booted under QEMU, once
for all that were chosen; it writes what became of each, and that is what is reported. That is slow, so only
the story runs by default, and the rest with `-m ipvs`.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.ipvs.qemu import OUT, Kernel, why_not

RESULTS = "SWARMLET_TEST_RESULTS"
STORY = "test_scenario.py"
SILENCE_TIMEOUT_SECONDS = 1800.0
TEST_TIMEOUT_SECONDS = 600
_POLL_SECONDS = 0.2

_kernel = pytest.StashKey["GuestRun"]()


class GuestRun:
    """A pytest run of the selected tests in the QEMU guest."""

    def __init__(self, items: list[str], root: Path) -> None:
        self._kernel = Kernel()
        self._results = self._kernel.out / "results"
        self._results.touch()
        self._silent = False
        command = [
            sys.executable, "-m", "pytest", "-m", "ipvs or not ipvs",
            "-p", "no:cacheprovider", "-p", "pytest_asyncio.plugin", "-p", "pytest_timeout",
            f"--timeout={TEST_TIMEOUT_SECONDS}", "--tb=short", *items,
        ]  # fmt: skip
        # To import the others takes seconds there.
        environment = {RESULTS: str(OUT / self._results.name), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        self._kernel.start(command, directory=root, **environment)

    def outcome(self, item: str) -> tuple[str, str]:
        """Waits for a test's result. Returns "passed", "failed" or "skipped", and the report's text."""
        deadline, seen = time.monotonic() + SILENCE_TIMEOUT_SECONDS, 0
        while True:
            running = self._kernel.running
            reports = [json.loads(line) for line in self._results.read_text().split("\n")[:-1]]
            mine = [report for report in reports if report["nodeid"] == item]
            if mine and mine[-1]["when"] == "teardown":
                reported = [report for report in mine if report["outcome"] != "passed"] or mine
                return reported[0]["outcome"], reported[0]["text"]
            if len(reports) > seen:
                deadline, seen = time.monotonic() + SILENCE_TIMEOUT_SECONDS, len(reports)
            if not running or self._silent or time.monotonic() > deadline:
                self._silent = running
                why = "it is silent" if running else "it ended"
                return "failed", f"no result from the virtual machine, {why}:\n{self._kernel.said()}"
            time.sleep(_POLL_SECONDS)

    def stop(self) -> None:
        self._kernel.stop()


class FailedInGuest(Exception):
    """A test failed in the guest. The message is its report."""


class GuestItem(pytest.Item):
    """A pytest item that reports the result of one test in the guest."""

    __test__ = False

    def __init__(self, *, inside: str, **of_item: Any) -> None:
        """`inside` is the test's node id in the guest."""
        # As if all were in one file: tests that run side by side, file by file, need one kernel then.
        directory, _, name = inside.rpartition("/")
        super().__init__(nodeid=f"{directory}::{name}", **of_item)
        self.inside = inside

    def runtest(self) -> None:
        reason = why_not()
        if reason is not None:
            pytest.skip(f"this kernel has no IPVS, and {reason}")
        stash = self.config.stash
        if _kernel not in stash:
            chosen = [
                item.inside
                for item in self.session.items
                if isinstance(item, GuestItem) and not item.get_closest_marker("skip")
            ]
            stash[_kernel] = GuestRun(chosen, self.config.rootpath)
            self.config.add_cleanup(stash[_kernel].stop)
        outcome, text = stash[_kernel].outcome(self.inside)
        if outcome == "skipped":
            pytest.skip(text)
        if outcome == "failed":
            raise FailedInGuest(text)

    def reportinfo(self) -> tuple[Path, int, str]:
        return self.path, 0, self.name

    def repr_failure(self, excinfo: pytest.ExceptionInfo[BaseException], style: object = None) -> str:
        return str(excinfo.value) if excinfo.errisinstance(FailedInGuest) else str(excinfo.getrepr())


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.name != STORY:
        item.add_marker("ipvs")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if RESULTS in os.environ or (os.geteuid() == 0 and Path("/proc/net/ip_vs").exists()):
        return
    here = Path(__file__).parent
    for number, item in enumerate(items):
        if item.path.parent == here and item.parent is not None:
            items[number] = GuestItem.from_parent(item.parent, name=item.name, inside=item.nodeid)
            # The kernel has its own timeouts.
            items[number].add_marker(pytest.mark.timeout(0))
            if item.get_closest_marker("ipvs"):
                items[number].add_marker("ipvs")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if RESULTS not in os.environ:
        return
    text = report.longreprtext
    if report.skipped and isinstance(report.longrepr, tuple):
        text = report.longrepr[2]
    line = {"nodeid": report.nodeid, "when": report.when, "outcome": report.outcome, "text": text}
    with Path(os.environ[RESULTS]).open("a") as results:
        results.write(json.dumps(line) + "\n")
