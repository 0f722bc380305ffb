"""How long a caller waits for a service."""

import re
from typing import NamedTuple

from swarmlet.util.quantities import format_duration

WAIT_SECONDS_DEFAULT = 120.0


class WaitTimeout(NamedTuple):
    """How long a service may make no progress."""

    seconds: float = WAIT_SECONDS_DEFAULT
    is_for_all: bool = False
    """Whether the limit also applies to services that are slow but have not failed."""
    spares_work: bool = False
    """Whether running tasks that must complete, such as migrations, are exempt from `is_for_all`."""

    def __str__(self) -> str:
        return re.sub(r"(?<=[hm])0[ms]", "", format_duration(round(self.seconds * 1e9)))
