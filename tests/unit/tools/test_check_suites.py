"""CI notices when a suite runs nothing, or a story on data is skipped."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
import yaml

from tests.data_scenarios import DATA_STORIES
from tests.scheduling import sort_longest_first
from tools import durations
from tools.check_suites import TESTS, expected_suites, main

STORY = "tests/network/volumes/test_data_safety.py"


def a_case(path, outcome=""):
    module = path.removesuffix(".py").replace("/", ".")
    return f'<testcase classname="{module}.TestIt" name="test_it">{outcome}</testcase>'


def a_report(directory, *cases, without=()):
    """Returns a directory with a report of these cases, and of one that passed per suite and story."""
    paths = {*(f"tests/{suite}" for suite in expected_suites()), *DATA_STORIES} - set(without)
    report = directory / "report.xml"
    report.write_text(
        f"<testsuites><testsuite>{''.join([*map(a_case, paths), *cases])}</testsuite></testsuites>"
    )
    return directory


def test_a_run_in_which_every_suite_passed_a_test_is_accepted(tmp_path):
    on_demand = a_case(STORY, '<skipped message="only with -m slow"/>')

    assert main(a_report(tmp_path, on_demand)) == 0


def test_suites_that_were_skipped_or_not_selected_are_named(tmp_path, capsys):
    skipped = a_case("tests/browser", "<skipped/>")

    assert main(a_report(tmp_path, skipped, without=["tests/browser", "tests/ipvs"])) == 1

    assert [line.split()[3] for line in capsys.readouterr().err.splitlines()] == [
        "tests/browser",
        "tests/ipvs",
    ]


def test_one_skipped_data_scenario_fails_the_run_with_its_reason(tmp_path, capsys):
    skipped = a_case(STORY, '<skipped message="not installed: garage"/>')

    assert main(a_report(tmp_path, skipped)) == 1

    assert f"{STORY} guards data, and was skipped: not installed: garage" in capsys.readouterr().err


def test_a_missing_scenario_fails_only_the_job_of_its_suite(tmp_path):
    report = a_report(tmp_path, without=[STORY])

    assert main(report, ["network"]) == 1
    assert main(report, ["sim", "deploy"]) == 0


@pytest.mark.parametrize("path", DATA_STORIES)
def test_the_data_scenarios_exist(path):
    assert (TESTS.parent / path).exists()


def test_every_suite_has_a_job_in_the_workflow():
    workflow = yaml.safe_load((TESTS.parent / ".github/workflows/ci.yml").read_text())
    jobs = workflow["jobs"]["suites"]["strategy"]["matrix"]["suites"]

    assert expected_suites() <= set(" ".join(jobs).split())


@pytest.mark.integration
def test_some_tests_of_ipvs_are_selected_by_default():
    listing = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "no:cacheprovider",
            "--collect-only",
            "-q",
            "-m",
            "not ipvs",
            "tests/ipvs",
        ],
        cwd=TESTS.parent,
        capture_output=True,
        text=True,
        check=False,
    )

    assert listing.returncode == 0, listing.stdout


def test_a_run_ends_with_its_slowest_files_and_its_totals(tmp_path, capsys):
    cases = [
        '<testcase classname="tests.e2e.test_quick" time="1"><skipped/></testcase>',
        '<testcase classname="tests.e2e.test_slow" time="20"/>',
        '<testcase classname="tests.e2e.test_slow.TestMore" time="10"><failure/></testcase>',
    ]
    (report := tmp_path / "report.xml").write_text(f"<testsuite>{''.join(cases)}</testsuite>")

    durations.main([str(report)])

    assert capsys.readouterr().out.splitlines() == [
        "    30 s  tests/e2e/test_slow.py",
        "     1 s  tests/e2e/test_quick.py",
        "1 passed, 1 failed, 1 skipped",
    ]


def test_the_longest_groups_and_files_start_first_and_keep_the_order_of_their_tests():
    items = [SimpleNamespace(nodeid=name) for name in ("new::a", "x::b", "x::a", "long::a", "y::a")]

    sort_longest_first(items, {"x": "lab", "y": "lab"}, {"long": 50, "x": 30, "y": 30})

    assert [item.nodeid for item in items] == ["x::b", "x::a", "y::a", "long::a", "new::a"]
