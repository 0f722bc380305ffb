"""Asks the cluster what a change would lose, for commands, dry runs and the dashboard."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from swarmlet.api import pb

if TYPE_CHECKING:
    from swarmlet.stack.plan import DeploymentPlan
    from swarmlet.stack.state import Cluster


async def read_losses(cluster: Cluster, **change: Any) -> Sequence[pb.Loss]:
    """Returns the losses of a change, given as the fields of a PreviewLossesRequest. Raises SwarmletError."""
    return list((await cluster("preview_losses", **change)).losses)


async def losses_of_plan(cluster: Cluster, plan: DeploymentPlan) -> Sequence[pb.Loss]:
    """Returns what carrying out the plan would lose. Call it once the images are pinned."""
    stack = plan.stack
    return await read_losses(
        cluster,
        specs=[change.requested for change in (*plan.services, *plan.other_users)],
        removed_service_ids=[service.id for service in plan.removed],
        stack=stack.name,
        overridden_stack=stack.overridden_name,
        other_service_names=sorted(stack.inactive),
        foreign_service_names=[change.requested.name for change in plan.other_users],
        is_project=stack.is_project,
        is_rollback=any(change.revision for change in plan.services),
    )
