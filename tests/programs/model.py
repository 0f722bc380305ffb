"""What a case consists of: a Compose project, a client, and steps with their expectations."""

import enum
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tests.programs import clients

CUT_OFF_SECONDS = 150.0
"""A command that takes longer is ended. Some would wait for ten minutes."""
ANY = math.inf


class Alarms(enum.Enum):
    """When `status` may list a problem that names one of the case's services."""

    NEVER = enum.auto()
    DURING_COMMAND = enum.auto()
    ALLOWED = enum.auto()
    REQUIRED = enum.auto()
    """After the command. An earlier one may only say that a task is slow to start."""


@dataclass(frozen=True)
class Expect:
    """By default: the command succeeds, no request fails, and `status` lists nothing."""

    statuses: Sequence[int] = (0,)
    seconds: float = CUT_OFF_SECONDS
    """How long the command may take. A longer time also postpones the cut-off."""
    outage_seconds: float = 0
    serves: bool = True
    """Whether requests must succeed at the end of the step."""
    alarms: Alarms = Alarms.NEVER
    mentions: Sequence[str] = ()
    """Words of the command's output."""
    old_replicas: int | None = None
    """How many of the tasks that `app` had before the step still run after it."""


@dataclass(frozen=True)
class Step:
    """One command, given in the project's folder. In it and in `mentions`, `{case}` is the case's name."""

    name: str
    command: str
    expect: Expect = Expect()
    variables: Mapping[str, str] = field(default_factory=dict)
    """For the interpolation of the Compose file, beside PUBLISHED: the port that the client calls."""


@dataclass(frozen=True)
class Case:
    name: str
    """Also that of its stack."""
    programs: Sequence[str]
    """Names in `images.PROGRAMS` or `images.DATABASES`."""
    services: Mapping[str, Mapping]
    """As in a Compose file. The one under test is `app`."""
    steps: Sequence[Step]
    drain: Expect | None = None
    """Of the drain that all cases share after their steps. Without it, the stack is removed before."""
    request: clients.Request = clients.http
    requests_per_second: float = 2

    @property
    def volumes(self) -> list[str]:
        mounts = (mount for service in self.services.values() for mount in service.get("volumes", ()))
        return [mount.partition(":")[0] for mount in mounts]
