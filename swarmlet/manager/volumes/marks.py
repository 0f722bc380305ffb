"""Makes the marks on the nodes' volumes agree with the claims: sets pending ones, and removes voided ones.

A mark is a file beside a volume's data, and says that another node has newer data. A claim can move while its
former node is unreachable, so it keeps the mark as pending until that node reports it. A mark is voided when
a user chooses the marked data after all, or when the move that set it has failed.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.control.agents import AgentCaller
from swarmlet.control.operations.volume_calls import complete_call
from swarmlet.rules.data.inventories import lacks_volume
from swarmlet.rules.data.volumes import is_moving, reported_mark
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import can_mark, nodes_of_pending
from swarmlet.store.watch import ObjectChange

RETRY_SECONDS = 2.0

log = structlog.get_logger(__name__)


async def reconcile_marks(store: Store, agents: AgentCaller) -> None:
    """Sets the claims' pending marks on the nodes' volumes, and removes voided ones, until cancelled."""
    view = store.view
    with store.watching(_is_relevant) as watcher:
        while True:
            claims = [claim for claim in view.volume_claims.find("marks", True) if not is_moving(claim)]
            calls = [call for claim in claims for call in _calls(view, claim)]
            settled = [claim for claim in claims if any(_is_set(view, p) for p in claim.pending_marks)]
            with suppress(SwarmletError):
                await store.batch(partial(_drop_settled, claim.id) for claim in settled)
            await asyncio.gather(*(_send(view, agents, node_id, call) for node_id, call in calls))
            await watcher.changed(RETRY_SECONDS if calls or settled else None)


def _is_relevant(change: ObjectChange) -> bool:
    """Whether the change affects a claim that is not moving, or a node's state or volumes."""
    if isinstance(change.current, pb.Node):
        return change.differs(lambda n: (n.status.state, n.description.volumes))
    return isinstance(change.current, pb.VolumeClaim) and not is_moving(change.current)


def _calls(view: Tables, claim: pb.VolumeClaim) -> Iterator[tuple[str, pb.VolumeCall]]:
    """Yields the calls that set or remove the claim's marks now, each with its node's id."""
    name = claim.spec.name
    node = view.nodes.get(claim.spec.node_id)
    mark = reported_mark(node, name) if node is not None and can_mark(node) else None
    if mark is not None and mark.id in claim.voided_marks:
        yield claim.spec.node_id, pb.VolumeCall(name=name, unmark=mark.id)
    if not claim.has_data:
        # Until the claimed node has the volume, nothing has superseded the former node's data.
        return
    for pending in claim.pending_marks:
        for former_node in nodes_of_pending(view, pending):
            if can_mark(former_node) and not _needs_no_mark(former_node, pending.mark):
                yield former_node.id, pb.VolumeCall(name=name, mark=pending.mark)


def _is_set(view: Tables, pending: pb.PendingVolumeMark) -> bool:
    """Whether every node of the pending mark has the mark, or does not have the volume."""
    nodes = nodes_of_pending(view, pending)
    return bool(nodes) and all(can_mark(node) and _needs_no_mark(node, pending.mark) for node in nodes)


def _needs_no_mark(node: pb.Node, mark: pb.VolumeMark) -> bool:
    """Whether the node reports the volume as marked, or certainly does not have it."""
    return reported_mark(node, mark.name) is not None or lacks_volume(node, mark.name)


def _drop_settled(claim_id: str, tx: Transaction) -> None:
    """Removes from the claim the pending marks that no node needs any more."""
    if (claim := tx.get(pb.VolumeClaim, claim_id)) is not None:
        with tx.edit(claim) as changed:
            del changed.pending_marks[:]
            changed.pending_marks.extend(p for p in claim.pending_marks if not _is_set(tx.view, p))


async def _send(view: Tables, agents: AgentCaller, node_id: str, call: pb.VolumeCall) -> None:
    try:
        await complete_call(view, agents, node_id, call)
    except SwarmletError as error:
        log.warning(
            "cannot change the mark of a volume, trying again",
            volume=call.name,
            error=error.message,
            may_repeat=True,
        )
