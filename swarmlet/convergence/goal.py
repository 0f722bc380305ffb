"""Which rollout of a service a command waits for."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from itertools import batched
from typing import Any

from swarmlet.api import pb
from swarmlet.api.defaults import monitor_ns_of
from swarmlet.api.updatestate import PAUSED
from swarmlet.rules.rollouts.records import paused_rollout

_CHECKS_PER_REQUEST = 100
"""Each may write its service, in one transaction."""


@dataclass(frozen=True)
class Goal:
    """What a command has asked of one service."""

    service: pb.Service
    """As the command left it. Older states that managers still report do not count."""
    _: KW_ONLY
    is_changed: bool = True
    """Whether the command has changed it."""
    accepts_pause: bool = False
    """Whether the command, like `scale`, asks for no revision, so that an earlier failure is not its own."""
    is_detached: bool = False
    """Whether an earlier command has made the change, which the swarm may have rolled back since."""
    is_undone_on_failure: bool = False
    """Whether the command itself rolls back, so that a user's rollback would restore the bad release."""

    def rollout_in(self, service: pb.Service) -> int:
        """Returns the number of the rollout that decides the command, in the service as it was left."""
        is_paused = service.update_status.state in PAUSED and not self.accepts_pause
        number = (paused_rollout(service) if is_paused else service.rollouts[-1]).number
        requested = (
            rollout.number
            for rollout in service.rollouts
            if rollout.number <= number and rollout.cause != pb.ROLLOUT_CAUSE_AUTOMATIC_ROLLBACK
        )
        return max(requested, default=number) if self.is_detached else number

    def precedes(self, task: pb.Task) -> bool:
        """Whether the command has changed the service, and the task was written with that change or later."""
        return self.is_changed and task.version.index >= self.service.version.index


def created_service(service_id: str, spec: pb.ServiceSpec) -> pb.Service:
    """Returns what a command knows of the service that it has created."""
    return pb.Service(
        id=service_id,
        spec=spec,
        spec_version=pb.Version(index=1),
        rollouts=[pb.Rollout(number=1)],
        rollout_mark=pb.RolloutMark(spec_version=1),
    )


async def check_services(
    cluster: Callable[..., Awaitable[Any]], service_ids: Sequence[str], **flags: bool
) -> list[pb.Service]:
    """Has the leader check services that a command leaves as they are, and returns those that exist.

    `cluster` calls an operation of the control API by its name. `flags` are fields of the request.
    """
    services: list[pb.Service] = []
    for batch in batched(service_ids, _CHECKS_PER_REQUEST, strict=False):
        services += (await cluster("check_services", service_ids=batch, **flags)).services
    return services


def monitor_of(service: pb.Service) -> float:
    """How many seconds a new task must run to count as stable."""
    return monitor_ns_of(service.spec.update_config) / 1e9
