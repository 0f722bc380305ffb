"""Tries many mutants of one module quickly: starts pytest once, and forks a child for each mutant.

The parent imports everything that the tests need, except the module and whatever imports it. A child then
loads its mutant from memory, so no file changes. No limit counts time in which a child waits for a processor.
"""

import gc
import importlib
import importlib.util
import multiprocessing
import os
import resource
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

LOOP_SECONDS = 1.0
LOOP_FACTOR = 4
"""A test is taken to loop after LOOP_SECONDS of processor time, plus this many times its usual time."""
IMPORT_SECONDS = 20.0
HANG_SECONDS = 5.0
"""For how long all threads of a child may sleep without a break."""
POLL_SECONDS = 0.1
MEMORY_BYTES_MAX = 4 << 30

_FORK = multiprocessing.get_context("fork")
_OPTIONS = ("--assert=plain", "--capture=no", "-pno:terminal", "-pno:cacheprovider", "-pno:logging")

type Catch = Callable[[str], str]
"""Runs the tests on a source of the module, and returns what failed first; empty if nothing did."""


def with_tests(path: str, tests: Sequence[str], work: Callable[[Catch], list[bool]]) -> list[bool]:
    """Calls `work` in a new process that is prepared for the module's tests, and returns its result.

    Exits if the tests fail on the module as it is. `work` must be picklable.
    """
    with ProcessPoolExecutor(1, _FORK) as pool:
        return pool.submit(_start_pytest, path, tests, work).result()


def _start_pytest(path: str, tests: Sequence[str], work: Callable[[Catch], list[bool]]) -> list[bool]:
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    # A short path, since tests make sockets below it.
    with tempfile.TemporaryDirectory(prefix="mut") as scratch:
        arguments = [*_OPTIONS, "-oaddopts=", "-Wignore::pytest.PytestWarning", f"--basetemp={scratch}/t"]
        plugin = _Plugin(path, tests, work)
        pytest.main([*arguments, *tests], plugins=[plugin])
    if plugin.error is not None:
        raise plugin.error
    return plugin.verdicts


@dataclass
class _Outcome:
    failure: str = ""
    seconds: dict[str, float] = field(default_factory=dict)
    """The processor time of each test that has passed."""
    imports: Sequence[str] = ()


class _Plugin:
    """Takes over where pytest would collect the tests."""

    def __init__(self, path: str, tests: Sequence[str], work: Callable[[Catch], list[bool]]) -> None:
        self.verdicts: list[bool] = []
        self.error: BaseException | None = RuntimeError("pytest did not start")
        self._path = path
        self._name = ".".join(Path(path).with_suffix("").parts)
        self._tests = tests
        self._work = work
        self._usual_seconds: dict[str, float] = {}
        self._last_catch: dict[str, float] = {}
        """When each test last caught a mutant. That test most likely catches the next one too."""
        self._has_failed = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self, session: pytest.Session) -> bool:
        self._session = session
        try:
            self._preload(self._run_original().imports)
            self._usual_seconds = self._run_original().seconds
            self.verdicts, self.error = self._work(self._catch), None
        except (Exception, SystemExit) as error:
            # Pytest would swallow it.
            self.error = error
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is not None:
            self._has_failed = True
            # Formatting a traceback takes longer than most tests do.
            call.excinfo = None

    def _run_original(self) -> _Outcome:
        outcome = self._run(Path(self._path).read_text(encoding="utf-8"))
        if outcome.failure:
            sys.exit(f"the tests of {self._path} fail without a mutant: {outcome.failure}")
        return outcome

    def _preload(self, names: Sequence[str]) -> None:
        """Imports those of the modules that do not import the mutated one."""
        assert self._name not in sys.modules, f"a conftest.py imports {self._name}"
        sys.modules[self._name] = None  # type: ignore[assignment]
        for name in names:
            with suppress(ImportError):
                importlib.import_module(name)
        del sys.modules[self._name]
        gc.freeze()

    def _catch(self, source: str) -> str:
        failure = self._run(source).failure
        self._last_catch[failure] = time.monotonic()
        return failure

    def _run(self, source: str) -> _Outcome:
        """Runs the tests in a child, and waits for its outcome."""
        assert len(_thread_states(os.getpid())) == 1, "a library has started a thread, so forking is unsafe"
        reader, writer = _FORK.Pipe(duplex=False)
        child = _FORK.Process(target=lambda: writer.send(self._run_in_child(source)))
        child.start()
        writer.close()
        try:
            return _Outcome("a hang") if _hangs(child.pid or 0, reader) else reader.recv()
        except EOFError:
            child.join()
            if child.exitcode == -signal.SIGPROF:
                return _Outcome("an endless loop")
            raise RuntimeError(f"the tests gave no verdict, and ended with {child.exitcode}") from None
        finally:
            child.kill()
            child.join()
            reader.close()

    def _run_in_child(self, source: str) -> _Outcome:
        """Loads the source as the module, and runs the tests until one fails."""
        _restrict_process()
        outcome = _Outcome()
        for file in self._tests:
            signal.setitimer(signal.ITIMER_PROF, IMPORT_SECONDS)
            if not (items := self._collect(file, source)):
                return _Outcome("an import")
            for item, following in zip(items, [*items[1:], None], strict=True):
                usual_seconds = self._usual_seconds.get(item.nodeid, IMPORT_SECONDS)
                signal.setitimer(signal.ITIMER_PROF, LOOP_SECONDS + LOOP_FACTOR * usual_seconds)
                began = time.process_time()
                item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
                if self._has_failed:
                    return _Outcome(item.nodeid)
                outcome.seconds[item.nodeid] = time.process_time() - began
        outcome.imports = list(sys.modules)
        return outcome

    def _collect(self, file: str, source: str) -> list[pytest.Item]:
        """Returns the file's tests, the most promising first; none if an import fails."""
        try:
            if self._name not in sys.modules:
                _load(self._name, self._path, source)
            items = self._session.perform_collect([file])
        except Exception:
            return []
        return sorted(items, key=lambda item: -self._last_catch.get(item.nodeid, 0))


def _restrict_process() -> None:
    """Limits the memory of this process, and discards its output."""
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    null = os.open(os.devnull, os.O_WRONLY)
    for descriptor in (1, 2):
        os.dup2(null, descriptor)


def _load(name: str, path: str, source: str) -> None:
    """Imports the module from `source` instead of its file."""
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    package, _, attribute = name.rpartition(".")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    exec(compile(source, path, "exec", dont_inherit=True), vars(module))
    setattr(importlib.import_module(package), attribute, module)


def _hangs(pid: int, reader: Connection) -> bool:
    """Waits until the child has written or ended, and returns True if it only sleeps instead.

    A thread that waits for a processor or a disk does not sleep, so a busy machine only delays the result.
    """
    slept_seconds = 0.0
    while not reader.poll(POLL_SECONDS):
        is_asleep = set(_thread_states(pid)) == {"S"}
        slept_seconds = slept_seconds + POLL_SECONDS if is_asleep else 0.0
        if slept_seconds >= HANG_SECONDS:
            return True
    return False


def _thread_states(pid: int) -> list[str]:
    """Returns the kernel's letter for the state of each thread of a process."""
    states = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # The thread may end meanwhile.
        with suppress(OSError):
            states.append((thread / "stat").read_text().rpartition(")")[2].split()[0])
    return states
