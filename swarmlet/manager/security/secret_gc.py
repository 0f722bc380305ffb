"""Garbage collection of earlier versions of secrets and configs that no service can return to.

`control.resources.secrets_configs` creates these versions. One is kept while it is in use, or a service's
earlier revision refers to it. One that a user has removed is kept only while it is in use.
Keys: ("secret" or "config", id), and "all".
"""

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Any

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.rules.services.in_use import Reference, is_removed, references, stored_references
from swarmlet.store.history import REVISIONS_SHOWN
from swarmlet.store.in_use import is_in_use, is_referenced
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, kind_of
from swarmlet.store.watch import ObjectChange


class SecretGarbageCollector:
    name = "old-versions"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        match change.current:
            case pb.Service() if _may_drop_revisions(change.old, change.new):
                # What those referred to is no longer known.
                return ["all"]
            case pb.Service():
                # Also those that it still refers to: its update may have ended.
                return _references(change.old)
            case pb.Task() as task if change.new is None or not is_desired(task):
                return _references(change.old)
            case pb.Secret() | pb.Config() as payload if change.new is not None and payload.replaced_by:
                return [(kind_of(payload), payload.id)]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return ["all"]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        match key:
            case "all":
                return ReconcilePlan(gradual=_sweep(view))
            case (str(kind), str(object_id)) if _unused(view, kind, object_id) is not None:
                return ReconcilePlan([_delete_if_unused(kind, object_id)])
        return ReconcilePlan()


def _may_drop_revisions(old: object, new: object) -> bool:
    """Whether a service's change or removal may drop revisions from its history."""
    if not isinstance(old, pb.Service):
        return False
    if not isinstance(new, pb.Service):
        return True
    return new.spec_version.index > REVISIONS_SHOWN and new.spec_version != old.spec_version


def _sweep(view: Tables) -> Iterator[Edit | None]:
    """Yields a deletion for each unused earlier version of a secret or config, and None for a used one."""
    for kind in ("secret", "config"):
        for version in view.table_of_kind(kind).find("replaced", True):
            yield None if _unused(view, kind, version.id) is None else _delete_if_unused(kind, version.id)


@edit
def _delete_if_unused(tx: Transaction, kind: str, object_id: str) -> None:
    payload = _unused(tx.view, kind, object_id)
    if payload is not None:
        tx.delete(type(payload), object_id)


def _unused(view: Tables, kind: str, object_id: str) -> Any:
    """Returns the object if it is an earlier or removed version that need not be kept; else None."""
    payload = view.table_of_kind(kind).get(object_id)
    if payload is None or not payload.replaced_by:
        return None
    is_needed = is_in_use if is_removed(payload) else is_referenced
    return None if is_needed(view, (kind, object_id)) else payload


def _references(user: object) -> set[Key]:
    """Returns the secrets and configs that a service or a task keeps."""
    used_references: Iterable[Reference] = ()
    if isinstance(user, pb.Service):
        used_references = stored_references(user)
    elif isinstance(user, pb.Task) and is_desired(user):
        used_references = references(user.spec)
    return {reference for reference in used_references if reference[0] in ("secret", "config")}
