"""Exponential backoff: the delays between the attempts of one operation."""


class Backoff:
    """Delays that grow by `factor` from `seconds_min` up to `seconds_max`."""

    def __init__(self, seconds_min: float, seconds_max: float, factor: float = 2) -> None:
        self._seconds_min = self._seconds = seconds_min
        self._seconds_max = seconds_max
        self._factor = factor

    def next_seconds(self) -> float:
        """Returns the delay after one more failure."""
        seconds, self._seconds = self._seconds, min(self._factor * self._seconds, self._seconds_max)
        return seconds

    def reset(self) -> None:
        """Begins again with the shortest delay, after a success."""
        self._seconds = self._seconds_min
