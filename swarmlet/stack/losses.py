"""Asks the cluster what a change would lose, for commands, dry runs and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import VOLUME_CLAIMS_LEVEL
from swarmlet.api.wire import TOO_OLD

if TYPE_CHECKING:
    from swarmlet.stack.plan import Plan
    from swarmlet.stack.state import Cluster


async def read_losses(cluster: Cluster, **change: Any) -> Sequence[pb.Loss]:
    """Returns the losses of a change, given as the fields of a PreviewLossesRequest. Raises SwarmletError."""
    try:
        return list((await cluster("preview_losses", **change)).losses)
    except FailedPrecondition as error:
        if not error.message.endswith(TOO_OLD):
            raise
    # An upgrade begins with managers that cannot tell, so the same rules run here on a copy of their state.
    from swarmlet.store.losses import losses
    from swarmlet.store.tables import Tables

    view = Tables()
    view.clusters.put((await cluster("get_cluster")).cluster)
    for kind in ("nodes", "services", "tasks"):
        for each in getattr(await cluster(f"list_{kind}"), kind):
            view.table_for(each).put(each)
    if view.feature_level >= VOLUME_CLAIMS_LEVEL:
        for volume in (await cluster("list_volumes")).volumes:
            if volume.HasField("claim"):
                view.volume_claims.put(volume.claim)
    return losses(view, pb.PreviewLossesRequest(**change))


async def losses_of_plan(cluster: Cluster, plan: Plan) -> Sequence[pb.Loss]:
    """Returns what carrying out the plan would lose. Call it once the images are pinned."""
    stack = plan.stack
    return await read_losses(
        cluster,
        specs=[change.requested for change in (*plan.services, *plan.other_users)],
        removed_service_ids=[service.id for service in plan.removed],
        stack=stack.name,
        other_service_names=sorted(stack.inactive),
        foreign_service_names=[change.requested.name for change in plan.other_users],
        is_project=stack.is_project,
        is_rollback=any(change.revision for change in plan.services),
    )
