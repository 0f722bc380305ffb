"""Giving inputs to one target within bounds of time and memory, and keeping what went wrong.

Used by the campaign's child process (with or without atheris) and by the tests. Every
input has seconds of processor time and a share of memory; a defect is kept once per
place in the code, with the input that showed it.
"""

import faulthandler
import hashlib
import random
import resource
import signal
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from tests.fuzz.target import Target

PROCESSOR_TIMEOUT_SECONDS = 5.0
"""For one input; real time is not counted, because the machine may be busy."""
INPUT_GROWTH_BYTES_MAX = 96 << 20
"""How much the process may grow by one input."""
CORPUS_MAX = 2000
WARM_UP_INPUTS = 50


class Hang(BaseException):
    """Not an Exception: nobody who catches those must swallow it."""


class Grown(Exception):
    """One input made the process larger than an input may."""


@dataclass
class Finding:
    what: str
    place: str
    data: bytes
    trace: str

    @property
    def name(self) -> str:
        return hashlib.sha256(self.place.encode()).hexdigest()[:12]


@dataclass
class Session:
    """One target's run in this process. `keep` is where inputs of findings are written."""

    target: Target
    keep: Path | None = None
    inputs: int = 0
    findings: dict[str, Finding] = field(default_factory=dict)

    def give(self, data: bytes) -> None:
        self.inputs += 1
        before = _peak_bytes()
        try:
            with _limited():
                self.target.check(data)
            if self.inputs > WARM_UP_INPUTS and (grown := _peak_bytes() - before) > INPUT_GROWTH_BYTES_MAX:
                raise Grown(f"one input of {len(data)} bytes took {grown >> 20} MiB")
        except KeyboardInterrupt:
            raise
        except (Exception, Hang) as error:
            self._found(error, data)

    def _found(self, error: BaseException, data: bytes) -> None:
        frames = traceback.extract_tb(error.__traceback__)
        own = [f for f in frames if "/swarmlet/" in f.filename] or list(frames)
        place = f"{type(error).__name__} {own[-1].filename}:{own[-1].lineno}" if own else repr(error)
        if "Defect" in place or not own:
            place = f"{type(error).__name__} {error}"[:200]
        if place in self.findings:
            return
        found = Finding(repr(error)[:500], place, data, "".join(traceback.format_exception(error)))
        self.findings[place] = found
        if self.keep is not None:
            (self.keep / f"{found.name}.input").write_bytes(data)
            (self.keep / f"{found.name}.txt").write_text(f"{found.what}\n\n{found.trace}")


def run_inputs(session: Session, count: int, seed: int) -> None:
    """`count` inputs without coverage: the seeds, then what mutation makes of them and of its own results."""
    rng = random.Random(seed)
    corpus = session.target.seeds()
    for data in corpus[:count]:
        session.give(data)
    for _ in range(count - len(corpus)):
        session.give(another_input(session.target, corpus, rng))


def another_input(target: Target, corpus: list[bytes], rng: random.Random) -> bytes:
    """Made from one of `corpus`, which may get it."""
    data = target.mutate(rng.choice(corpus), rng)
    # Long chains of changes reach what single ones do not.
    if rng.random() < 0.1:
        if len(corpus) < CORPUS_MAX:
            corpus.append(data)
        else:
            corpus[rng.randrange(len(corpus) // 2, len(corpus))] = data
    return data


@contextmanager
def _limited() -> Iterator[None]:
    def too_long(signum: int, frame: FrameType | None) -> None:
        raise Hang(f"more than {PROCESSOR_TIMEOUT_SECONDS:g} s of processor time")

    before = signal.signal(signal.SIGPROF, too_long)
    signal.setitimer(signal.ITIMER_PROF, PROCESSOR_TIMEOUT_SECONDS, PROCESSOR_TIMEOUT_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def limit_memory(more_bytes: int) -> None:
    """From now on this process may have that much more address space; beyond it, MemoryError."""
    now = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (now + more_bytes, now + more_bytes))


def dump_when_stuck(seconds: float) -> None:
    """Ends this process, with every thread's stack on stderr, unless called again in time."""
    faulthandler.dump_traceback_later(seconds, exit=True)


def _peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
