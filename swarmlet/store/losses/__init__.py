"""What a change would lose: the one answer for commands, dry runs and the dashboard. Pure.

They only print it, ask or refuse. `services` has the rules for data when specs change, `nodes` when nodes
do, and `routes` those for access rules.
"""

from __future__ import annotations

from typing import Any

from swarmlet.api import pb
from swarmlet.rules.losses import describe_loss
from swarmlet.store.losses.nodes import of_nodes
from swarmlet.store.losses.routes import opened_paths
from swarmlet.store.losses.services import of_services
from swarmlet.store.tables import Tables


def losses(view: Tables, change: pb.PreviewLossesRequest) -> list[pb.Loss]:
    """Returns what the change would lose or put at risk, each once."""
    found = (*of_nodes(view, change), *of_services(view, change), *opened_paths(view, change))
    return list({loss.text: loss for loss in found}.values())


def loss_warnings(view: Tables, **change: Any) -> list[str]:
    """Returns the losses as sentences, for a client that has not asked for them before the change."""
    return [describe_loss(loss) for loss in losses(view, pb.PreviewLossesRequest(**change))]
