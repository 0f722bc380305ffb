"""Makes a task's first health check run within seconds, instead of after a whole interval.

Docker checks more often only during a start period. A check without one therefore gets a start period of one
interval. Failures count from its end, which is when the first check would have run, so no task fails sooner.
"""

from __future__ import annotations

from copy import deepcopy

from swarmlet.api import pb

DEFAULT_INTERVAL_NS = 30 * 10**9
START_INTERVAL_NS = 2 * 10**9


def with_early_checks(own: pb.HealthConfig, image: pb.HealthConfig) -> pb.HealthConfig:
    """Returns the task's settings with a start period, if they need one. Unset values are the image's."""
    test = own.test or image.test
    interval_ns = own.interval_ns or image.interval_ns or DEFAULT_INTERVAL_NS
    start_interval_ns = own.start_interval_ns or image.start_interval_ns or START_INTERVAL_NS
    has_start_period = own.start_period_ns or image.start_period_ns
    if not test or test[0] == "NONE" or has_start_period or interval_ns <= start_interval_ns:
        return own
    early = deepcopy(own)
    early.start_period_ns = interval_ns
    early.start_interval_ns = start_interval_ns
    return early
