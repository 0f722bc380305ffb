"""How the long-run test detects leaks in a series of measurements."""

import pytest

from tests.long_run.verdict import ROUNDS_MIN, growth

ROUNDS = range(30)


@pytest.mark.parametrize(
    "values",
    [
        pytest.param([min(number, 19) for number in ROUNDS], id="a cache that has filled"),
        pytest.param([50 + number % 2 for number in ROUNDS], id="noise"),
        pytest.param([50] * 29 + [500], id="a peak at the end"),
    ],
)
def test_a_series_that_is_flat_in_the_last_third_has_no_growth(values):
    assert growth(values) == 0


@pytest.mark.parametrize(
    "values",
    [
        pytest.param(list(ROUNDS), id="steady"),
        pytest.param([number // 3 * 3 for number in ROUNDS], id="in steps"),
        pytest.param([*range(29), 0], id="with a dip at the end"),
        pytest.param([max(number, 19) for number in ROUNDS], id="only late"),
    ],
)
def test_a_leak_of_one_unit_per_round_is_detected(values):
    assert growth(values) == pytest.approx(10, abs=1)


def test_a_short_run_has_no_verdict():
    with pytest.raises(ValueError, match="rounds"):
        growth([1] * (ROUNDS_MIN - 1))
