"""The cases as tests. The quick ones share one lab, and those marked `slow` another."""

import pytest

from swarmlet.api.errors import SwarmletError
from tests import debians
from tests.programs import runner
from tests.programs.cases import CASES

pytestmark = [pytest.mark.root, pytest.mark.engine]

QUICK = [CASES["empty-connection"]]
SLOW = [case for case in CASES.values() if case not in QUICK]


@pytest.fixture(scope="module")
def quick_results(request):
    return _run_selected(request)


@pytest.fixture(scope="module")
def slow_results(request):
    return _run_selected(request)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", QUICK, ids=lambda case: case.name)
def test_a_program_of_the_quick_set_meets_its_expectations(case, quick_results):
    _check(case, quick_results)


@pytest.mark.slow
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("case", SLOW, ids=lambda case: case.name)
def test_a_program_meets_its_expectations(case, slow_results):
    _check(case, slow_results)


def _run_selected(request):
    """Runs the cases of all selected tests that use the requesting fixture, as far as they are installed."""
    try:
        debians.root()
    except SwarmletError as reason:
        pytest.skip(str(reason))
    tests = (test for test in request.session.items if test.path == request.path)
    selected = (test.callspec.params["case"] for test in tests if request.fixturename in test.fixturenames)
    cases = [case for case in selected if not runner.why_not(case)]
    return runner.run(cases) if cases else []


def _check(case, results):
    if reason := runner.why_not(case):
        pytest.skip(reason)
    own = [result for result in results if result.case == case.name]

    assert own
    if misses := "".join(result.report() for result in own):
        pytest.fail(misses, pytrace=False)
