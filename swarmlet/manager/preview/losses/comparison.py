"""Compares the data that each slot has with what its next task has in the trial, and reports the losses.

A slot keeps its data if the next task mounts the same volume or path, on the same node. It may also continue
with other data that exists. Users do that on purpose: they copy the data into a volume with a new name, or
return to the old volume after a start on an empty one. It is a loss if a user has filled the slot's
present volume more recently than the other one, because the change then goes back to outdated data. It is
also a loss if nobody has imported, claimed or written the other volume, whose data may be unrelated.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_global, is_job
from swarmlet.api.taskstate import has_run, is_desired, is_running
from swarmlet.manager.preview.change import is_stopped
from swarmlet.manager.preview.losses.advice import (
    COPIED_EARLY,
    NO_DATA,
    how_to_claim,
    how_to_copy,
    how_to_declare,
    how_to_pin,
    how_to_stop,
)
from swarmlet.manager.preview.outcome import LossTrial, Outcome
from swarmlet.manager.preview.slots import Data, SlotData, filled_at
from swarmlet.placement.filters import VOLUME, Pipeline
from swarmlet.placement.fit import model_task
from swarmlet.rules.data.project_files import (
    archive_targets,
    data_volumes,
    folder_names,
    is_folder,
    is_known_as_empty,
    writable_copies,
)
from swarmlet.rules.data.storage import (
    Storage,
    claimable_names,
    finds_data,
    is_shared,
    mounts_by_target,
    name_for,
)
from swarmlet.rules.data.volumes import (
    SHARED,
    VolumeKey,
    describe_claimed,
    is_path,
    is_plain,
    volume_argument,
)
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.unnamed_volumes import inherited_by, keeps_unnamed
from swarmlet.store.volumes import ignores_claims, mounts_writable, way_off_node


def compare(trial: LossTrial, outcome: Outcome) -> Iterator[pb.Loss | None]:
    """Yields what the service loses, and None where the work may pause."""
    former_service = outcome.former
    if former_service is None:
        return
    if all(ignores_claims(spec.task_template.placement) for spec in (former_service.spec, outcome.spec)):
        return
    comparison = _Comparison(trial, outcome, former_service.spec)
    for slot in outcome.slots:
        yield from comparison.of_slot(slot)
        yield None
    if is_global(outcome.spec.mode) and not (is_job(outcome.spec.mode) or comparison.is_cache):
        yield from comparison.of_global_service()


@dataclass
class _Comparison:
    trial: LossTrial
    outcome: Outcome
    former: pb.ServiceSpec

    def __post_init__(self) -> None:
        self.view = self.trial.before
        self.spec = self.outcome.spec
        self.name = self.spec.name
        self.placement = self.spec.task_template.placement
        self.is_cache = ignores_claims(self.placement)
        self.is_renamed = self.name != self.former.name
        old_mounts = self.former.task_template.container_spec.mounts
        new_mounts = self.spec.task_template.container_spec.mounts
        self.has_new_mounts = self.is_renamed or old_mounts != new_mounts
        self.new_slots = {}
        if self.is_renamed and self.spec.mode.HasField("replicated"):
            # The new service counts from 1, whichever slots the former one had.
            former_slots = {slot.slot for slot in self.outcome.slots}
            created = self.outcome.successor_ids.keys()
            self.new_slots = dict(
                zip(sorted(former_slots - created), sorted(created - former_slots), strict=False)
            )

    def of_slot(self, slot: SlotData) -> Iterator[pb.Loss]:
        """Yields the slot's losses of data: its next task runs on another node, or mounts something else.

        A service that the change turns into a cache, with `pin_volumes: false`, may start on any node. A
        changed mount is still reported for it.
        """
        successor = self.trial.successor(self.outcome, self.new_slots.get(slot.slot, slot.slot))
        # Without a successor now, a later task of a job or a global service still gets the new mounts.
        task = successor or model_task(pb.Service(spec=self.spec), slot.slot)
        is_scaled_away = successor is None and self.spec.mode.HasField("replicated")
        mounts = self._mounts(task)
        for data in slot.data:
            if self._gets_other_driver(data):
                yield self._of_other_driver(data)
            elif finds_data(mounts, data.name, data.target):
                if not self.is_cache:
                    yield from self._of_node(slot, data, successor)
            elif data.is_unnamed and data.target not in mounts and not self.is_renamed:
                if not self.is_cache:
                    yield from self._of_unnamed(data, successor)
            elif self.has_new_mounts and not is_scaled_away and not self._is_replaced_by_files(data):
                yield self._of_other_mount(slot, data, task, mounts)
        changes_node = successor is not None and _node_of(successor) not in ("", slot.task.node_id)
        if changes_node and has_run(slot.task) and not self.is_cache:
            yield from self._task_files_left(slot.task)

    def of_global_service(self) -> Iterator[pb.Loss]:
        """Yields the losses of a global service that starts on a new node in place of one with its data.

        Users tie a global database to one node by a label. When that label moves, one slot ends and another
        begins, and the database starts empty. So the data of the slot that ran last is compared with each new
        node. Where other slots keep running, a further node is simply one more member, and loses nothing.
        """
        outcome = self.outcome
        filled = [slot for slot in outcome.slots if any(not data.is_unnamed for data in slot.data)]
        ending = [slot for slot in filled if slot.slot in outcome.ended]
        staying = [slot for slot in filled if is_desired(slot.task) and slot.slot not in outcome.ended]
        is_tied_to_one_node = len(filled) == 1 and bool(self.former.task_template.placement.constraints)
        if ending:
            abandoned_slots = ending
        elif is_tied_to_one_node or not staying:
            abandoned_slots = filled
        else:
            abandoned_slots = []
        if not abandoned_slots:
            return
        last = max(abandoned_slots, key=lambda slot: slot.task.running_since.ToNanoseconds())
        new_slots = outcome.successor_ids.keys() - {slot.slot for slot in filled}
        new_nodes = sorted(node_id for _, node_id in new_slots)
        runs_nowhere = bool(ending) and not staying and not new_nodes
        for data in last.data:
            if data.is_unnamed:
                continue
            for node_id in new_nodes:
                if self._shares(data, node_id):
                    continue
                if self._has_current_data(data, data.name, node_id):
                    yield self._risk_of_other_data(data, data.name, node_id)
                else:
                    how = how_to_copy(self.view, data.name, data.node_id, data.name, node_id)
                    yield self._left_behind(data, f"keep it on {self._host(data)}; or {how}")
            if runs_nowhere and data.node_id not in self.trial.change.removed_nodes:
                yield self._stops(data)

    def _of_node(self, slot: SlotData, data: Data, successor: pb.Task | None) -> Iterator[pb.Loss]:
        """Yields the losses for data that the next task still mounts, depending on the node that it gets."""
        node_id = _node_of(successor) if successor is not None else ""
        if data.node_id in self.trial.change.removed_nodes:
            # `removed_nodes` names claimed data, whether or not a service uses it.
            if data.key is None and not data.is_shared:
                yield self._of_removed_node(data, node_id)
        elif not data.node_id:
            # Nobody knows which node has the data, so there is nothing to compare.
            return
        elif successor is None:
            # The present task stays.
            yield from self._of_constraints(data)
        elif not node_id:
            # The scheduler has found no node for the next task. The data is safe, but the service is down.
            yield from self._of_waiting(slot, data, successor)
        elif node_id == data.node_id or self._shares(data, node_id):
            yield from self._of_constraints(data)
        # In all further cases, the next task runs on a node other than the data's.
        elif self.outcome.is_idle and not is_stopped(self.former):
            # The change only stops or removes the service. The loss would come with a later start.
            yield self._forgotten(data)
        elif not self._fits(data.node_id) and self._is_sent_back(data, node_id):
            yield self._risk_of_other_data(data, data.name, node_id)
        else:
            yield self._left_behind(data, self._how_to_stay(slot, data, successor))

    def _of_unnamed(self, data: Data, successor: pb.Task | None) -> Iterator[pb.Loss]:
        """Yields the loss of an anonymous volume that no later task inherits."""
        if successor is not None:
            yield self._unnamed_left(data)
        elif data.node_id in self.trial.change.removed_nodes:
            yield self._of_removed_node(data, "")

    def _of_waiting(self, slot: SlotData, data: Data, successor: pb.Task) -> Iterator[pb.Loss]:
        """Yields a warning if the next task gets no node because it has to wait for its data."""
        if self.view.tasks.get(successor.id) is not None or data.is_shared:
            # It has been waiting before, or does not wait for this node.
            return
        if slot.slot in self.outcome.ended or not self._fits(data.node_id):
            yield self._stops(data, slot.slot[0])
        elif successor.status.pending_reason == VOLUME and not self.outcome.is_idle:
            text = f"the next task of service {self.name} cannot start yet: {successor.status.err}"
            yield self._loss(pb.LOSS_KIND_WAIT, text)

    def _of_constraints(self, data: Data) -> Iterator[pb.Loss]:
        """Warns when a change drops the constraint that alone has kept a service with its data.

        Nothing is lost today. But the data has no claim, so the next failover would start without it.
        """
        has_other_guard = data.key is not None or self.placement.pin_volumes
        is_local_path = is_path(data.name) and not data.is_shared
        before = self.former.task_template.placement.constraints
        if has_other_guard or not is_local_path or not before:
            return
        others = (node for node in self.view.nodes if node.id != data.node_id)
        allowed = [node for node in others if node_matches(self.placement.constraints, node)]
        was_any_allowed = any(node_matches(before, node) for node in allowed)
        if allowed and not was_any_allowed:
            text = f"nothing holds service {self.name} to its {data} any more, if its node is lost"
            yield self._loss(pb.LOSS_KIND_RISK, text)

    def _of_removed_node(self, data: Data, successor_node_id: str) -> pb.Loss:
        """Returns the loss of unclaimed data whose node is removed."""
        remedy = way_off_node(self.view, VolumeKey(data.name), data.node_id, "NODE")
        if data.is_unnamed:
            remedy = f'"swarmlet volume export --node {self._host(data)} {data.name}" saves it'
        elif is_global(self.spec.mode):
            copy = how_to_copy(self.view, data.name, data.node_id, data.name, "")
            remedy = f"{copy}, and let the service run there"
        if successor_node_id:
            return self._left_behind(data, remedy)
        text = f"{self._host(data)} has the only copy of {data} of service {self.name}"
        gone = self.trial.change.removed_nodes
        has_others = any(other.node_id not in gone for slot in self.outcome.slots for other in slot.data)
        if is_job(self.spec.mode) or (is_global(self.spec.mode) and has_others):
            # Each node has its own, so no service starts without its data.
            text = f"{self._host(data)} has its own {data} of service {self.name}"
            return self._loss(pb.LOSS_KIND_RISK, text)
        return self._loss(pb.LOSS_KIND_LEFT_BEHIND, text, f"{remedy}; {NO_DATA}")

    def _how_to_stay(self, slot: SlotData, data: Data, successor: pb.Task) -> str:
        """Returns advice on how to keep the slot's next task on the node that has its data."""
        host = self._host(data)
        node = self.view.nodes.get(data.node_id) or pb.Node()
        constraint = f"the constraint node.hostname=={host} keeps it with its data"
        if not self._fits(data.node_id) and self.name in self.trial.change.specs:
            return f"keep constraints that {host} meets"
        had_own_node = self.former.task_template.placement.max_replicas == 1 and len(self.outcome.slots) > 1
        if had_own_node and self.placement.max_replicas != 1:
            return "keep the limit of one replica per node, which gives each its own volume"
        if node.spec.availability != pb.NODE_AVAILABILITY_ACTIVE and node.id not in self.trial.change.nodes:
            return f'{host} takes no tasks: first run "swarmlet node update --availability active {host}"'
        account = self.trial.node_set.accounts.get(data.node_id)
        obstacle = Pipeline(successor).rejection_reason(account) if account is not None else ""
        if obstacle and slot.slot not in self.outcome.ended:
            return f"first let {host} run it ({obstacle})"
        if data.name in folder_names(successor.spec.container_spec):
            return f'"swarmlet volume export --node {host} {data.name}" saves what its tasks wrote there'
        if not self.placement.pin_volumes and has_run(slot.task) and not self.is_renamed:
            return f"{how_to_pin(self.name)} keeps it with its data"
        return constraint

    def _is_sent_back(self, data: Data, node_id: str) -> bool:
        """Whether the user's new constraints lead to a node that has data under the same name.

        If only the scheduler's choice leads there, that is a loss: the data on that node may be old.
        """
        is_chosen = self.placement.constraints != self.former.task_template.placement.constraints
        return is_chosen and self._has_current_data(data, data.name, node_id)

    def _mounts(self, task: pb.Task) -> dict[str, Storage]:
        """Returns the task's storage by mount target, with the names that it has on the node."""
        storage_by_target = {
            target: storage._replace(source=name_for(task, storage))
            for target, storage in mounts_by_target(task.spec).items()
        }
        if keeps_unnamed(self.trial.view, task):
            for volume in inherited_by(self.trial.view, task):
                storage_by_target[volume.target] = Storage(pb.MOUNT_TYPE_VOLUME, volume.name, volume.target)
        return storage_by_target

    def _gets_other_driver(self, data: Data) -> bool:
        """Whether a stack's plain volume keeps its name, but would be a share, a path or a plugin's."""
        old, new = (_declared_volume(spec, data.target) for spec in (self.former, self.spec))
        return _is_plain_own(old) and old.source == new.source and not is_plain(new)

    def _of_other_driver(self, data: Data) -> pb.Loss:
        text = f"service {self.name} would get other options for {data}, without its data"
        remedy = f"{self._how_to_keep(data)}. Other options need a volume with another name"
        return self._loss(pb.LOSS_KIND_EMPTY_VOLUME, text, remedy)

    def _how_to_keep(self, data: Data) -> str:
        old, new = (_declared_volume(spec, data.target) for spec in (self.former, self.spec))
        how = f" ({how_to_declare(old.source)})" if _is_plain_own(old) and new.source else ""
        return f"keep that mount{how}"

    def _of_other_mount(
        self, slot: SlotData, data: Data, task: pb.Task, mounts: dict[str, Storage]
    ) -> pb.Loss:
        """Returns the loss of data that the next task does not mount; a risk if its new mount has data."""
        node_id = _node_of(task) or data.node_id
        old_names = claimable_names(slot.task)
        added = [name for name in claimable_names(task) if name not in old_names]
        new = mounts.get(data.target)
        if new is not None:
            candidates = [new.source] if new.source != data.name else []
        else:
            # The target has changed too. Only a volume that a user has filled can stand for the data then.
            candidates = [name for name in added if filled_at(self.view, name, node_id)]
        fit = [name for name in candidates if self._has_current_data(data, name, node_id)]
        unknown = [name for name in fit if self._is_unknown(data, name, node_id)]
        for name in fit:
            if name not in unknown and not self._is_stale_copy(slot, data, name, node_id):
                return self._risk_of_other_data(data, name, node_id)
        gets = f"would get {new} at" if new is not None else "would have no mount at"
        whose = f" of service {self.former.name}" if self.is_renamed else ""
        old = f"an {data}" if data.is_unnamed else data
        text = f"service {self.name} {gets} {data.target}, without the data in {old}{whose}"
        if unknown:
            claim = how_to_claim(self.view, unknown[0], node_id)
            remedy = f"{self._how_to_keep(data)}; or choose the data in {unknown[0]} with {claim}"
            return self._loss(pb.LOSS_KIND_EMPTY_VOLUME, text, remedy)
        text += f", which {COPIED_EARLY}" if fit else ""
        if new is not None:
            added = [new.source] if new.source in claimable_names(task) and new.source != data.name else []
        remedy = self._how_to_take_along(slot, data, added[0] if len(added) == 1 else "")
        return self._loss(pb.LOSS_KIND_EMPTY_VOLUME, text, remedy)

    def _how_to_take_along(self, slot: SlotData, data: Data, new_name: str) -> str:
        """Returns the remedy for a changed mount: keep it, or copy the data to `new_name`."""
        node = self.view.nodes.get(data.node_id)
        if self.trial.change.request.is_rollback:
            return "that data stays there"
        if data.is_unnamed and not new_name:
            return "keep the service's name, or mount a named volume there and copy the data into it"
        if data.node_id and (node is None or node.status.state == pb.NODE_STATE_DOWN):
            return f"keep that mount until {self._host(data)} is back, or the data is restored elsewhere"
        keep = self._how_to_keep(data)
        if not new_name:
            return f"{keep}. If the data is another service's, first deploy the mount as read-only"
        copy = how_to_copy(self.view, data.name, data.node_id, new_name, data.node_id)
        if is_running(slot.task) and self.former.mode.HasField("replicated"):
            copy = f"{how_to_stop(self.former.name)}, {copy}"
        return f"{keep}; or {copy}"

    def _is_replaced_by_files(self, data: Data) -> bool:
        """Whether a project's files take the place of a volume to which no task has written."""
        node = self.view.nodes.get(data.node_id)
        targets = archive_targets(self.spec.task_template.container_spec)
        is_covered = any(PurePosixPath(data.target).is_relative_to(target) for target in targets)
        return node is not None and is_covered and is_known_as_empty(node, data.name)

    def _has_current_data(self, data: Data, name: str, node_id: str) -> bool:
        """Whether that volume or path has data, and a user has not filled the slot's present one later."""
        new_at = filled_at(self.view, name, node_id)
        present_at = filled_at(self.view, data.name, data.node_id) or 0
        return new_at is not None and new_at >= present_at

    def _is_unknown(self, data: Data, name: str, node_id: str) -> bool:
        """Whether pinned data would give way to a volume that nobody has imported, claimed or written."""
        # A claim, which is the way out, would draw replicas that have a volume each to one node.
        is_pinned = data.key is not None and data.key.replica == SHARED
        is_pinned |= is_global(self.spec.mode) and sum(bool(slot.data) for slot in self.outcome.slots) == 1
        users = self.view.tasks.find("local_volume", name)
        is_used = any(has_run(task) and mounts_writable(task, name) for task in users)
        is_chosen = filled_at(self.view, name, node_id) or any(self.view.volume_claims.find("name", name))
        return is_pinned and not (is_used or is_chosen)

    def _is_stale_copy(self, slot: SlotData, data: Data, name: str, node_id: str) -> bool:
        """Whether a user has copied the data into `name` while the task went on writing to the original.

        The new volume then lacks the latest writes. Once a task has used it, it has writes of its own, and
        neither of the two is simply the older one.
        """
        has_uses = any(claim.uses for claim in self.view.volume_claims.find("name", name))
        if has_uses or any(map(has_run, self.view.tasks.find("local_volume", name))):
            return False
        # Only a replicated service can be stopped for the copying, so only there is that demanded.
        if is_running(slot.task) and self.former.mode.HasField("replicated"):
            written_until = math.inf
        else:
            claim = self.view.volume_claims.get(data.key.claim_id) if data.key is not None else None
            written_until = (claim or pb.VolumeClaim()).unused_since.ToNanoseconds()
        copied_at = filled_at(self.view, name, node_id) or 0
        return 0 < copied_at < written_until

    def _risk_of_other_data(self, data: Data, name: str, node_id: str) -> pb.Loss:
        """Builds the warning that the service continues with other existing data, and leaves its own."""
        text = (
            f"service {self.name} goes on with {describe_claimed(name)} on {self.view.hostname(node_id)}, "
            f"which has data already. Its {data} stays on {self._host(data)}"
        )
        return self._loss(pb.LOSS_KIND_RISK, text)

    def _left_behind(self, data: Data, remedy: str) -> pb.Loss:
        """Builds the loss for a service that would start on another node, without its data."""
        whose = f"the {data} of {self.former.name}" if self.is_renamed else f"its {data}"
        text = f"service {self.name} would start on another node, without {whose} on {self._host(data)}"
        return self._loss(pb.LOSS_KIND_LEFT_BEHIND, text, f"{remedy}; {NO_DATA}")

    def _task_files_left(self, task: pb.Task) -> Iterator[pb.Loss]:
        """Yields a loss for each writable project folder that stays on the task's node.

        Under releases up to 0.3, such a folder was a directory of each task, which only its node can pass on.
        """
        for target in sorted(writable_copies(task.spec.container_spec)):
            host = self.view.hostname(task.node_id)
            text = f"service {self.name} would start on another node, without its files in {target} on {host}"
            remedy = '"swarmlet compose up" puts that folder into a volume, once all nodes have this version'
            yield self._loss(pb.LOSS_KIND_LEFT_BEHIND, text, f"{remedy}; {NO_DATA}")

    def _unnamed_left(self, data: Data) -> pb.Loss:
        """Builds the loss for an anonymous volume that the next task does not get."""
        if self.outcome.is_idle:
            return self._forgotten(data)
        text = (
            f"service {self.name} would get an empty volume at {data.target}, without the data in its "
            f"{data} on {self._host(data)}"
        )
        keep = "mount a named volume there, and copy the data into it"
        if data.key is not None:
            keep = f"each image gets its own, so {keep}"
        elif not (is_global(self.spec.mode) or self.placement.pin_volumes):
            keep = f"{how_to_pin(self.name)} keeps that data"
        return self._loss(pb.LOSS_KIND_EMPTY_VOLUME, text, f"{keep}; {NO_DATA}")

    def _forgotten(self, data: Data) -> pb.Loss:
        """Builds the loss for data of a stopped or removed service that a later task may not find."""
        text = (
            f"the data of service {self.name} at {data.target} stays in its {data} on {self._host(data)}, "
            "but a later task may start without it"
        )
        # `compose stop` promises that `start` finds the data again.
        is_promised = bool(self.spec.mode.replicated.stopped_replicas) and not self.outcome.is_removed
        kind = pb.LOSS_KIND_LEFT_BEHIND if is_promised else pb.LOSS_KIND_RISK
        remedy = "" if is_global(self.spec.mode) else f"{how_to_pin(self.name)} leads it there"
        if remedy and self.outcome.is_removed:
            remedy = f"before the removal, {remedy}"
            if is_path(data.name):
                remedy += (
                    f". Afterwards, give the new service the constraint node.hostname=={self._host(data)}"
                )
        return self._loss(kind, text, remedy)

    def _stops(self, data: Data, number: int = 0) -> pb.Loss:
        """Builds the warning that the service, or replica `number`, waits for the node with its data."""
        who = (
            f"replica {self.name}.{number}"
            if self.spec.mode.replicated.replicas > 1
            else f"service {self.name}"
        )
        verb = "waits" if self.outcome.is_idle else "stops, and waits"
        if f"{self.name}.{number}" in self.trial.held:
            verb = "cannot move, and would have to wait"
        text = f"{who} {verb} for {self._host(data)}, which has its data"
        if not self._fits(data.node_id):
            text += " but would not meet its constraints"
        if self.placement.sticky_volumes and data.key is None:
            text += ". After --sticky-wait it starts elsewhere, without that"
        return self._loss(pb.LOSS_KIND_WAIT, text, self._how_to_end_the_wait(data))

    def _how_to_end_the_wait(self, data: Data) -> str:
        """Returns advice on moving or reclaiming the data so that its task starts; empty if unclaimed."""
        # The claim may be one that this change brings about.
        claims = self.trial.view.volume_claims.find("name", data.name)
        claim = next((stored.spec for stored in claims if stored.spec.node_id == data.node_id), None)
        if claim is None:
            return ""
        fitting = [node for node in self.trial.view.nodes if self._fits(node.id)]
        taken = {stored.spec.node_id for stored in claims if not stored.spec.released}
        others = {node.id for node in fitting} - {data.node_id}
        if others and others <= taken:
            what = describe_claimed(data.name)
            return f"its data can move only to a further node: the others have the {what} of another replica"
        remedy = way_off_node(self.view, claim, data.node_id, "NODE")
        if self.placement.constraints and not others and self._fits(data.node_id):
            return f"no other node meets its constraints. Once one does, {remedy}"
        if self._fits(data.node_id) or len(fitting) != 1:
            return remedy
        host = self.view.hostname(fitting[0].id)
        has_volume = data.name in fitting[0].description.volumes.names
        if has_volume or filled_at(self.view, data.name, fitting[0].id) is not None:
            command = f"swarmlet volume claim --force {volume_argument(claim)} {host}"
            return f'"{command}" goes back to the data that {host} has'
        return way_off_node(self.view, claim, data.node_id, host)

    def _loss(self, kind: pb.LossKind.ValueType, text: str, remedy: str = "") -> pb.Loss:
        return pb.Loss(kind=kind, service=self.name, text=text, remedy=remedy)

    def _host(self, data: Data) -> str:
        """Returns the hostname of the node that has the data."""
        claim = self.view.volume_claims.get(data.key.claim_id) if data.key is not None else None
        return claim.spec.hostname if claim is not None else self.view.hostname(data.node_id) or "its node"

    def _fits(self, node_id: str) -> bool:
        """Whether the node meets the service's constraints after the change."""
        node = self.trial.view.nodes.get(node_id)
        return node is None or node_matches(self.placement.constraints, node)

    def _shares(self, data: Data, node_id: str) -> bool:
        """Whether the data is on a network file system that this node mounts too."""
        node = self.view.nodes.get(node_id)
        return data.is_shared and node is not None and is_shared(node, data.name)


def _declared_volume(spec: pb.ServiceSpec, target: str) -> pb.Mount:
    """Returns the mount at the target if it is a volume, and no project's folder; else an empty one."""
    for mount in spec.task_template.container_spec.mounts:
        is_of_folder = is_folder(mount) or mount.source in data_volumes(spec.labels)
        if mount.type == pb.MOUNT_TYPE_VOLUME and Storage.of(mount).target == target and not is_of_folder:
            return mount
    return pb.Mount()


def _is_plain_own(mount: pb.Mount) -> bool:
    """Whether a stack has made the volume, without a driver or options. An external one may have any."""
    return STACK_LABEL in mount.volume_options.labels and is_plain(mount)


def _node_of(task: pb.Task) -> str:
    """The node that the scheduler has given the task; empty if it has none."""
    return task.node_id if task.status.state == pb.TASK_STATE_ASSIGNED else ""
