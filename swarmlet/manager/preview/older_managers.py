"""Finds losses for a front end whose managers are too old to tell, as at the beginning of an upgrade."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

from swarmlet.api import pb
from swarmlet.api.features import VOLUME_CLAIMS_LEVEL
from swarmlet.manager.preview import losses_in_steps
from swarmlet.store.tables import Tables


async def losses_from_listings(
    cluster: Callable[[str], Awaitable[Any]], **change: Any
) -> pb.PreviewLossesResponse:
    """Finds a change's losses locally, from the managers' listings. Needs no event loop.

    Raises SwarmletError.
    """
    view = Tables()
    view.clusters.put((await cluster("get_cluster")).cluster)
    for kind in ("nodes", "networks", "services", "tasks"):
        for value in getattr(await cluster(f"list_{kind}"), kind):
            view.table_for(value).put(value)
    if view.feature_level >= VOLUME_CLAIMS_LEVEL:
        for volume in (await cluster("list_volumes")).volumes:
            if volume.HasField("claim"):
                view.volume_claims.put(volume.claim)
    steps = losses_in_steps(view, pb.PreviewLossesRequest(**change), datetime.now(UTC))
    return pb.PreviewLossesResponse(losses={loss.text: loss for loss in steps if loss is not None}.values())
