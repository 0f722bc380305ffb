"""The base class of the parts of `Control`: store transactions, and objects as users see them.

A write is done once per operation id, on the leader, and never based on old state. A check is safe from
simultaneous writes if it runs within the function that is passed to `_commit`. Every object that control
returns passes `ControlBase._prepare`: it removes secrets, and adds what only this manager knows.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from copy import deepcopy
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.ids import new_id
from swarmlet.ca.root import CERT_EXPIRY_MIN
from swarmlet.control.interface import ControlInterface
from swarmlet.control.leader_only import not_leader
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.raft.consensus import Consensus
from swarmlet.rules.commands.losses import describe_loss
from swarmlet.rules.services.updates import stored_templates
from swarmlet.store.certificates import hide_keys
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import StoredObject, Tables, unwrap

if TYPE_CHECKING:
    from google.protobuf.internal.containers import RepeatedCompositeFieldContainer


type LossTrial = Callable[[Tables, pb.PreviewLossesRequest, datetime], Awaitable[Sequence[pb.Loss]]]
"""Previews a change with the scheduler, and returns the data that it would lose."""

OBJECTS_AT_A_TIME = 500
"""The number of objects to process before yielding to the event loop."""


@dataclass(eq=False, repr=False)
class ControlBase(ControlInterface):
    store: Store
    _: KW_ONLY
    consensus: Consensus
    now: Callable[[], datetime]
    """UTC."""
    rng: random.Random
    """For ids and names."""
    find_losses: LossTrial
    checks: AdmissionChecks
    token_rng: random.Random = field(default_factory=random.SystemRandom)
    """For join tokens, which must not be predictable from public ids. Set in simulations only."""
    cert_expiry_min: timedelta = CERT_EXPIRY_MIN

    def _operation_id(self, requested: str) -> str:
        """Returns the caller's operation id, or a new one if the caller sent none."""
        return requested or new_id(self.rng)

    async def _commit(self, operation_id: str, change: Callable[[Transaction], None]) -> int:
        """Commits the changes of `change`; returns the raft index from which they are visible.

        Without an `operation_id` it is a new operation. One that was already carried out is not repeated:
        its index is returned. If `change` changes nothing, the index is that of the state it was based on.
        Raises what `change` raises, NotLeader, Unavailable or UnknownOutcome.
        """
        operation_id = self._operation_id(operation_id)
        if not self.consensus.is_leader:
            raise not_leader(self.consensus)

        before = self.store.applied_index
        refusal: SwarmletError | None = None
        try:
            await self.store.update(change, operation_id=operation_id)
        except NotLeader, Unavailable, UnknownOutcome:
            raise
        except SwarmletError as error:
            refusal = error
        if self.store.operation_index(operation_id) is None:
            # A leader that was replaced without noticing must not answer from its old state, neither with a
            # refusal nor with success.
            await self.consensus.barrier()
            if self.store.applied_index != before:
                # The result is final now: this state is newer than the call.
                await self.store.update(change, operation_id=operation_id)
            elif refusal is not None:
                raise refusal
        index = self.store.operation_index(operation_id)
        return self.store.applied_index if index is None else index

    async def _loss_warnings(
        self, change: Callable[[Transaction], None], *, is_rollback: bool = False
    ) -> list[str]:
        """Returns warnings about the data that `change` would lose. Call it before `_commit`.

        For clients that have not requested a preview.
        """
        view, request = self.store.view, pb.PreviewLossesRequest(is_rollback=is_rollback)
        transaction = Transaction(view, lambda: new_id(self.rng))
        try:
            change(transaction)
        except SwarmletError:
            # The commit refuses it too.
            return []
        for written in transaction.changes:
            match unwrap(written.object):
                case pb.Service() as service:
                    request.specs.append(service.spec)
                case pb.Node() as node if written.kind == pb.CHANGE_KIND_DELETE:
                    request.removed_node_ids.append(node.id)
                case pb.Node() as node:
                    request.nodes.append(node)
        return [describe_loss(loss) for loss in await self.find_losses(view, request, self.now())]

    def _shown[T: StoredObject](self, value: T) -> T:
        """Returns a copy for clients, without secrets: see `_prepare`."""
        copy = deepcopy(value)
        self._prepare(copy)
        return copy

    async def _add_all[T: StoredObject](
        self, copies: RepeatedCompositeFieldContainer[T], values: Sequence[T]
    ) -> None:
        """Appends copies of `values`, without secrets, to `copies`. Yields to the event loop in between."""
        async for value in cooperatively(values):
            copy = copies.add()
            copy.CopyFrom(value)  # type: ignore[arg-type]  # mypy takes them for any two kinds
            self._prepare(copy)

    def _prepare(self, value: StoredObject) -> None:
        """Hides secrets and adds computed fields in an outgoing copy. Never pass the stored object."""
        match value:
            case pb.Service():
                for template in stored_templates(value):
                    _hide_pull_auth(template)
            case pb.Task():
                _hide_pull_auth(value.spec)
            case pb.Cluster():
                value.ClearField("root_ca")
                value.ClearField("unlock_key")
                value.ClearField("overlay_keys")
                value.ClearField("acme_account")
                value.ClearField("access_tokens")
                value.ClearField("router_pull_auth")
                if value.HasField("notifications"):
                    value.notifications.ClearField("url")
                    value.notifications.ClearField("problems")
                # The certificate is removed with its key: otherwise, writing back the spec would ask for a
                # root without a key.
                if value.spec.HasField("ca_config"):
                    value.spec.ca_config.ClearField("signing_ca_key")
                    value.spec.ca_config.ClearField("signing_ca_cert")
            case pb.Secret():
                if value.spec.data:
                    value.spec.ClearField("data")
            case pb.Certificate():
                hide_keys(value)
            case pb.Network():
                value.ClearField("next_places")
                value.ClearField("former_virtual_ips")
                value.ClearField("stack_names")
            case pb.Node():
                self._set_manager_status(value)
            case _:
                pass

    def _set_manager_status(self, node: pb.Node) -> None:
        """Replaces the stored status of a manager by the present one."""
        stored = node.manager_status.reachability
        node.ClearField("manager_status")
        member = next((m for m in self.consensus.members if m.node_id == node.id), None)
        if member is None:
            return
        leader = self.consensus.leader
        node.manager_status.addr = member.address
        node.manager_status.leader = leader is not None and leader.node_id == node.id
        node.manager_status.reachability = self._reachability(node, stored)

    def _reachability(self, node: pb.Node, stored: pb.Reachability.ValueType) -> pb.Reachability.ValueType:
        if node.id == self.consensus.node_id:
            return pb.REACHABILITY_REACHABLE
        if self.consensus.is_leader:
            reached = node.id in self.consensus.reachable()
            return pb.REACHABILITY_REACHABLE if reached else pb.REACHABILITY_UNREACHABLE
        if self.consensus.leader is None and node.id in self.consensus.unreachable():
            return pb.REACHABILITY_UNREACHABLE
        # Only the leader is connected to all managers; others rely on what the leader has stored.
        lost = node.status.state == pb.NODE_STATE_DOWN or stored == pb.REACHABILITY_UNREACHABLE
        return pb.REACHABILITY_UNREACHABLE if lost else pb.REACHABILITY_REACHABLE


async def cooperatively[V](values: Sequence[V]) -> AsyncIterator[V]:
    """Yields the values, pausing now and then for the event loop.

    Stored objects never change, so a list taken from the view stays consistent.
    """
    for number, value in enumerate(values, start=1):
        yield value
        if number % OBJECTS_AT_A_TIME == 0:
            await asyncio.sleep(0)


def _hide_pull_auth(template: pb.TaskSpec) -> None:
    # Clearing a field of an absent message would make it present.
    if template.container_spec.pull_auth:
        template.container_spec.ClearField("pull_auth")
