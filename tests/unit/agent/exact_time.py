"""Virtual time in which code takes no time, so that a test can hit a limit exactly."""

from functools import wraps
from unittest import mock

from tests.sim.harness.world import clock


class _ExactLoop(clock.VirtualLoop):
    def __init__(self):
        super().__init__()
        # A monotonic clock soon after a boot, where a time may be smaller than a duration.
        self._now = 10.0

    def time(self):
        return round(self._now, 6)


def in_exact_time(test):
    """Runs an async test on a virtual clock that begins at 10 s, and counts whole microseconds."""

    @wraps(test)
    def run(**arguments):
        with mock.patch.multiple(clock, STEP_SECONDS=0, VirtualLoop=_ExactLoop):
            clock.run_virtually(lambda: test(**arguments))

    return run
