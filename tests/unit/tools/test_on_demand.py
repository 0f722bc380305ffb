"""The long suites run in parts, and a second run continues with those that have not passed."""

import subprocess
import sys

import pytest

from tools import on_demand

FILES = {
    "pytest.ini": "[pytest]\nmarkers = slow\n",
    ".gitignore": "build\n__pycache__\n*.ran\nfixed\n",
    "tests/test_good.py": """
import pytest
@pytest.mark.slow
def test_long(): open("good.ran", "a").write("x")
def test_default(): assert False
""",
    "tests/test_bad.py": """
import os, pytest
@pytest.mark.slow
def test_long(): assert os.path.exists("fixed")
""",
}

pytestmark = pytest.mark.integration


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    (tmp_path / "tests").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    monkeypatch.setattr(on_demand, "ROOT", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    return tmp_path


def test_a_second_run_repeats_only_the_part_that_failed(checkout, capsys):
    assert on_demand.main(["slow"]) == 1
    assert "not passed  slow tests/test_bad.py\n1 of 2 parts" in capsys.readouterr().out

    (checkout / "fixed").touch()

    assert on_demand.main(["slow"]) == 0
    assert (checkout / "good.ran").read_text() == "x"


def test_a_change_to_any_source_file_invalidates_earlier_passes(checkout):
    on_demand.main(["slow", "--only", "good"])

    (checkout / "new.py").touch()
    on_demand.main(["slow", "--only", "good"])

    assert (checkout / "good.ran").read_text() == "xx"


def test_a_part_that_skips_a_test_has_not_passed(checkout):
    part = on_demand.Part("skips", [sys.executable, "-c", "print('=== 3 passed, 1 skipped in 2s ===')"])
    runner = on_demand.Runner(checkout)

    runner.run([part], jobs=1)

    assert not runner.has_passed(part)
