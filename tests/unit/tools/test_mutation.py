"""Which statements `tools.mutation` deletes, how it judges a mutant, and that what it names exists."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools.mutation import deletions
from tools.mutation.equivalents import read_equivalents
from tools.mutation.modules import MODULES
from tools.mutation.parts import PARTS

ROOT = Path(__file__).parents[3]

SOURCE = '''\
LIMIT = 1
async def send(text):
    """Sends."""
    import os
    log.info("sending")
    size: int
    if text == "é": return
    size = len(
        text
    )  # bytes
    await write(text)
    return size
'''


def test_each_mutant_deletes_exactly_one_statement_that_has_an_effect():
    mutants = [deletions.without(SOURCE, statement) for statement in deletions.statements(SOURCE)]

    deleted = ["return\n", "size = len(\n        text\n    ) ", "await write(text)\n"]
    assert mutants == [SOURCE.replace(text, f"pass{text[-1]}") for text in deleted]


@pytest.mark.parametrize("part", PARTS.values(), ids=PARTS)
def test_each_mutation_target_names_only_existing_paths(part):
    paths = [f"swarmlet/{name}" for name in part.sources] + [
        f"tests/{name}" for name in (*part.tests, *part.root_tests)
    ]

    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_whole_modules_and_their_tests_exist():
    paths = [path for module, tests in MODULES.items() for path in (module, *tests)]

    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_each_equivalent_mutant_has_a_reason_and_a_line_that_still_exists():
    """After a line has changed, delete its entry. The tool then shows the new ids among its survivors."""
    entries = read_equivalents()
    lines = {path: (ROOT / path).read_text().split("\n") for path in {entry.path for entry in entries}}

    assert entries
    assert [entry for entry in entries if entry.code not in lines[entry.path] or not entry.reason] == []


PROJECT = {
    "shop/__init__.py": "",
    "shop/prices.py": "def price(): return 2",
    "shop/cart.py": "from shop.prices import price\ndef total(): return 3 * price()",
    "test_cart.py": "from shop.cart import total\ndef test_total(): assert total() == 6",
}
JUDGE = """
import json, sys
from tools.mutation import forks
forks.LOOP_SECONDS, forks.HANG_SECONDS, forks.POLL_SECONDS = 0.2, 0.2, 0.01
def work(catch):
    return [catch(source) for source in sys.argv[1:]]
print(json.dumps(forks.with_tests("shop/prices.py", ["test_cart.py"], work)))
"""
STOPPED_FOR_A_WHILE = """
import os, signal
def price():
    resume = f"sleep 0.4; while kill -CONT {os.getpid()}; do sleep 0.1; done"
    os.spawnlp(os.P_NOWAIT, "sh", "sh", "-c", resume)
    signal.raise_signal(signal.SIGSTOP)
    return 2
"""


def judge(directory, files, sources):
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    command, environment = [sys.executable, "-c", JUDGE, *sources], {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_mutant_is_caught_if_it_fails_or_loops_or_hangs_but_not_if_it_is_starved_of_cpu(tmp_path):
    verdicts = {
        "def price(): return 3": "test_cart.py::test_total",
        "def price(): return 1 + 1": "",
        "price = 1 / 0": "an import",
        "def cost(): return 2": "an import",
        "def price():\n    while True: pass": "an endless loop",
        "import signal\ndef price(): signal.pause()": "a hang",
        STOPPED_FOR_A_WHILE: "",
    }

    done = judge(tmp_path, PROJECT, verdicts)

    assert json.loads(done.stdout) == list(verdicts.values())


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_no_mutant_is_judged_by_a_test_on_an_event_loop_with_a_real_clock(tmp_path):
    done = judge(tmp_path, {**PROJECT, "test_cart.py": "async def test_total(): pass"}, ["price = None"])

    assert (done.returncode, done.stdout) == (1, "")
    assert "fail without a mutant: test_cart.py::test_total" in done.stderr
