"""How the losses of a change are shown, and which of them stop a command. `manager.preview` finds them."""

from collections.abc import Sequence

from swarmlet.api import pb


def loses_data(loss: pb.Loss) -> bool:
    """Whether data is destroyed or abandoned. Commands without a Docker equivalent refuse such a change."""
    return loss.kind in (pb.LOSS_KIND_LEFT_BEHIND, pb.LOSS_KIND_SECOND_WRITER, pb.LOSS_KIND_EMPTY_VOLUME)


def without_explained_outages(losses: Sequence[pb.Loss]) -> list[pb.Loss]:
    """Leaves out the outage of a service if another loss already says what that service waits for."""
    explained = {loss.service for loss in losses if loss.kind in (pb.LOSS_KIND_WAIT, pb.LOSS_KIND_BUDGET)}
    return [loss for loss in losses if loss.kind != pb.LOSS_KIND_OUTAGE or loss.service not in explained]


def describe_loss(loss: pb.Loss) -> str:
    """Returns the text that says what a change would lose, followed by the remedy if there is one."""
    return f"{loss.text}: {loss.remedy}" if loss.remedy else loss.text
