"""CI notices when a suite runs nothing."""

import subprocess
import sys

from tools.check_suites import TESTS, expected_suites, main


def a_report(path, **outcomes):
    cases = (
        f'<testcase classname="tests.{suite}.test_it" name="test_it">{outcomes.get(suite, "")}</testcase>'
        for suite in expected_suites()
        if outcomes.get(suite, "") is not None
    )
    path.write_text(f"<testsuites><testsuite>{''.join(cases)}</testsuite></testsuites>")
    return path


def test_a_run_in_which_every_suite_passed_a_test_is_accepted(tmp_path):
    assert main(a_report(tmp_path / "report.xml")) == 0


def test_suites_that_were_skipped_or_not_selected_are_named(tmp_path, capsys):
    assert main(a_report(tmp_path / "report.xml", browser="<skipped/>", ipvs=None)) == 1

    assert [line.split()[3] for line in capsys.readouterr().err.splitlines()] == [
        "tests/browser",
        "tests/ipvs",
    ]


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
