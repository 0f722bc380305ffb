"""A long run against one target: child processes that may die, and what they found.

A child fuzzes until its time is over. If atheris is installed, coverage of
`swarmlet` decides which inputs are worth going on from; without it, chance. A child
that crashes, hangs or runs out of memory leaves the input it died of and is followed
by another.
"""

import importlib
import importlib.util
import logging
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from tests.fuzz.session import Session, another_input, dump_when_stuck, limit_memory

MEMORY_BYTES_MAX = 2 << 30
"""How much a child may grow in all."""
STUCK_SECONDS = 60.0
LIBFUZZER_INPUT_BYTES_MAX = 1 << 17
_SEED_MAX = 2**31 - 1
_COVERAGE = re.compile(r"cov: (\d+)")


@dataclass
class Report:
    target: str
    inputs: int = 0
    seconds: float = 0.0
    coverage: tuple[int, int] | None = None
    """Branches reached by the seeds, and in the end; None without atheris."""
    findings: list[Path] = field(default_factory=list)
    """A text each; the input is beside it."""

    def text(self) -> str:
        covered = "" if self.coverage is None else f", coverage {self.coverage[0]} -> {self.coverage[1]}"
        return (
            f"{self.target}: {self.inputs} inputs in {self.seconds:.0f} s{covered}, "
            f"{len(self.findings)} findings"
        )


def run_campaign(target: str, *, minutes: float, seed: int, keep: Path, guided: bool) -> Report:
    """Fuzzes for so long; what is found stays in `keep`."""
    keep.mkdir(parents=True, exist_ok=True)
    report = Report(target)
    began = time.monotonic()
    attempt = 0
    with tempfile.TemporaryDirectory(prefix="swarmlet-fuzz-") as scratch:
        while (left := minutes * 60 - (time.monotonic() - began)) > 1:
            _run_child(report, Path(scratch), target, left, seed + attempt, keep, guided)
            attempt += 1
    report.seconds = time.monotonic() - began
    report.findings = sorted(keep.glob("*.txt"))
    return report


def _run_child(
    report: Report, scratch: Path, target: str, seconds: float, seed: int, keep: Path, guided: bool
) -> None:
    for left_over in scratch.glob("*.now"):
        left_over.unlink()
    with (scratch / "output.now").open("w+", errors="replace") as output:
        child = subprocess.run(
            [
                *(sys.executable, "-m", "tests.fuzz", target, "--child", str(scratch)),
                *("--minutes", str(seconds / 60), "--seed", str(seed), "--keep", str(keep)),
                *([] if guided else ["--plain"]),
            ],
            env={**os.environ, "PYTHONHASHSEED": "0", "TMPDIR": str(scratch)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            check=False,
        )
        output.seek(0)
        said = output.read()
    count = scratch / "inputs.now"
    report.inputs += int(count.read_text() or 0) if count.exists() else 0
    reached = [int(found) for found in _COVERAGE.findall(said)]
    if reached:
        first = report.coverage[0] if report.coverage else reached[0]
        report.coverage = (first, max(reached[-1], report.coverage[1] if report.coverage else 0))
    if child.returncode:
        _keep_death(keep, scratch, seed, f"the process ended with {child.returncode}\n{said[-4000:]}")


def _keep_death(keep: Path, scratch: Path, seed: int, text: str) -> None:
    current = scratch / "current.now"
    (keep / f"death-{seed}.input").write_bytes(current.read_bytes() if current.exists() else b"")
    (keep / f"death-{seed}.txt").write_text(text)


# ---- in the child ---------------------------------------------------------------


def run_child(name: str, *, minutes: float, seed: int, keep: Path, scratch: Path, guided: bool) -> None:
    """Fuzzes in this process. With atheris it does not return."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    if guided and importlib.util.find_spec("atheris") is not None:
        _run_guided(name, minutes, seed, keep, scratch)
        return
    followed = _Followed(name, keep, scratch)
    rng = random.Random(seed)
    corpus = followed.session.target.seeds()
    for data in corpus:
        followed.give(data)
    end = time.monotonic() + minutes * 60
    while time.monotonic() < end:
        followed.give(another_input(followed.session.target, corpus, rng))
    followed.close()


class _Followed:
    """A session whose parent can see how far it is, and what it was at when it died."""

    def __init__(self, name: str, keep: Path, scratch: Path) -> None:
        targets = importlib.import_module("tests.fuzz.catalog")
        self.session = Session(targets.TARGETS[name](), keep)
        self._scratch = scratch
        self._told = 0.0
        limit_memory(MEMORY_BYTES_MAX)

    def give(self, data: bytes) -> None:
        (self._scratch / "current.now").write_bytes(data)
        dump_when_stuck(STUCK_SECONDS)
        self.session.give(data)
        if time.monotonic() - self._told > 1:
            self.tell()

    def tell(self) -> None:
        self._told = time.monotonic()
        (self._scratch / "inputs.now").write_text(str(self.session.inputs))

    def close(self) -> None:
        self.tell()
        self.session.target.close()


def _run_guided(name: str, minutes: float, seed: int, keep: Path, scratch: Path) -> None:
    atheris = importlib.import_module("atheris")
    # Instrumented while they are imported, so nothing may have imported them before.
    with atheris.instrument_imports(include=["swarmlet"], exclude=["swarmlet.api.v1"]):
        importlib.import_module("tests.fuzz.catalog")
    followed = _Followed(name, keep, scratch)
    target = followed.session.target
    corpus = scratch / "corpus"
    corpus.mkdir(exist_ok=True)
    for number, data in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(data)

    def mutate(data: bytes, max_size: int, chance: int) -> bytes:
        rng = random.Random(chance)
        if rng.random() < 0.1:
            mutated: bytes = atheris.Mutate(data, max_size)
            return mutated
        return target.mutate(data, rng)[:max_size]

    arguments = [
        *("fuzz", f"-max_total_time={max(1, int(minutes * 60))}", f"-seed={seed % _SEED_MAX or 1}"),
        *(f"-max_len={LIBFUZZER_INPUT_BYTES_MAX}", "-len_control=0", f"-timeout={STUCK_SECONDS:.0f}"),
        *(f"-rss_limit_mb={MEMORY_BYTES_MAX >> 20}", f"-artifact_prefix={scratch}/", str(corpus)),
    ]
    atheris.Setup(arguments, followed.give, custom_mutator=mutate)
    atheris.Fuzz()
