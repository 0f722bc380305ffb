import pytest

from swarmlet.api import pb
from swarmlet.runtime.early_checks import with_early_checks

SECOND = 10**9
CHECK = {"test": ["CMD", "true"]}


@pytest.mark.parametrize(
    ("own", "image", "period", "interval"),
    [
        (CHECK, {}, 30, 2),
        ({}, CHECK | {"interval_ns": 60 * SECOND}, 60, 2),
        ({"interval_ns": 10 * SECOND}, CHECK | {"interval_ns": 60 * SECOND}, 10, 2),
        (CHECK | {"start_interval_ns": SECOND}, {}, 30, 1),
    ],
)
def test_the_first_interval_becomes_a_start_period(own, image, period, interval):
    early = with_early_checks(pb.HealthConfig(**own), pb.HealthConfig(**image))

    assert (early.start_period_ns, early.start_interval_ns) == (period * SECOND, interval * SECOND)


@pytest.mark.parametrize(
    ("own", "image"),
    [
        ({}, {}),
        ({"test": ["NONE"]}, CHECK),
        (CHECK | {"interval_ns": SECOND}, {}),
        (CHECK | {"start_period_ns": 5 * SECOND}, {}),
        (CHECK, {"start_period_ns": 300 * SECOND}),
    ],
)
def test_a_health_check_that_does_not_qualify_for_early_checks_is_unchanged(own, image):
    assert with_early_checks(pb.HealthConfig(**own), pb.HealthConfig(**image)) == pb.HealthConfig(**own)
