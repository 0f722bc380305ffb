"""Finds the settings that were made outside a stack's files, and that a deployment overwrites.

The revisions of a service tell which deployment last gave it all its settings, and who has changed which
since. Settings are compared and named as an export writes them, so a warning names the keys to add. It has
no values, which may be passwords.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.compose.export import describe_service
from swarmlet.control.changes.revision_changes import readable_spec
from swarmlet.registry.reference import with_tag
from swarmlet.rules.data.writers import clear_default_writer
from swarmlet.rules.services.dependencies import dependencies_of
from swarmlet.rules.services.updates import is_verified
from swarmlet.stack.plan import DeploymentPlan
from swarmlet.stack.state import Cluster, State
from swarmlet.store.authors import CONTROLLER
from swarmlet.store.lineage import lineage, scale_like
from swarmlet.util.plurals import first_few

type Setting = tuple[str, str]
"""The path of a key; and an entry, if the key has a list of texts."""
type Settings = Mapping[Setting, Any]
type Edit = tuple[pb.ServiceRevision, pb.ServiceRevision]
"""Two consecutive revisions, of which the second was made outside the files."""

_NAMES_MAX = 20
_WHOLE_LISTS = ("command", "entrypoint", "test", "pre_start", "gpus", "preferences", "generic_resources")
_ENTRY_NAMES = (("published", "protocol"), ("target",), ("source",), ("host", "path"))
"""The keys that tell an entry of a list from the others: the first of these whose first key it has."""


async def overwritten_settings(cluster: Cluster, plan: DeploymentPlan, state: State) -> list[str]:
    """Returns warnings about manual changes that the plan would overwrite. Raises SwarmletError."""
    networks = {network.id: name for name, network in state.networks.items()}
    warnings: list[str] = []
    for change in plan.services:
        if change.current is None or not change.is_changed:
            continue
        revisions = await cluster("list_revisions", reference=change.current.id)
        known_revisions = [revisions.base] * revisions.HasField("base") + [*revisions.revisions]
        planned = pb.ServiceRevision(spec=change.requested, network_names=networks)
        warnings += _warnings(plan.stack.name, change.current, known_revisions, planned)
    return warnings


def _warnings(
    stack: str, current: pb.Service, revisions: Sequence[pb.ServiceRevision], planned: pb.ServiceRevision
) -> Iterator[str]:
    """Yields warnings about the manual scaling and settings that `planned` would undo in one service."""
    name, settings_of = planned.spec.name, partial(_settings, stack, planned.spec.mode)
    present, new = settings_of(revisions[-1]), settings_of(planned)
    changed = _differing(present, new)
    deployed, edits = _since_deployment(revisions)
    # Scaling makes no revision, so it is not known who has scaled. The plan warns of fewer replicas.
    now, after = current.spec.mode.replicated, planned.spec.mode.replicated.replicas
    is_former = deployed is not None and deployed.spec.mode.replicated.replicas == after
    if is_former and max(now.replicas, now.stopped_replicas) < after:
        yield f"service {name} is scaled back from {now.replicas} to {after}, as in the file"
    origins = {
        setting: revision
        for before, revision in reversed(edits)
        for setting in _differing(settings_of(before), settings_of(revision)) & changed
    }
    if deployed is None:
        if doubtful := origins.keys() | (present.keys() - new.keys()):
            yield (
                f"service {name}: this deployment overwrites {_listed(doubtful)}. Its history does not tell "
                "whether files or flags have set that. Write what should stay into the file"
            )
        return
    if undone := origins.keys() & _differing(settings_of(deployed), present):
        authors = sorted({origins[setting].author.name or "somebody" for setting in undone})
        yield (
            f"service {name}: this deployment undoes what {', '.join(authors)} changed outside the files: "
            f"{_listed(undone)}. To keep it, write it into the file: {_values_advice(current, revisions[-1])}"
        )


def _values_advice(service: pb.Service, revision: pb.ServiceRevision) -> str:
    """Says how to see the settings of the service's current revision, before and after a deployment."""
    name = service.spec.name
    hint = f'"swarmlet service inspect {name}" shows the values'
    if is_verified(service):
        return f"{hint}, after the deployment as PreviousSpec"
    return (
        f"{hint} until the deployment. Their update has not completed; "
        f'"swarmlet service rollback --to {revision.number} {name}" brings them back'
    )


def _since_deployment(
    revisions: Sequence[pb.ServiceRevision],
) -> tuple[pb.ServiceRevision | None, list[Edit]]:
    """Returns the last revision that files have made, if it is known, and the edits since.

    The newest edit comes first. Those that a rollback has undone are left out.
    """
    by_number = {revision.number: revision for revision in revisions}
    edits: list[Edit] = []
    for revision in lineage(revisions):
        if dependencies_of(revision.deployment) is not None:
            return revision, edits
        before = by_number.get(revision.number - 1)
        if before is not None and not revision.deployment.is_partial and revision.author.kind != CONTROLLER:
            edits.append((before, revision))
    return None, edits


def _settings(stack: str, mode: pb.ServiceMode, revision: pb.ServiceRevision) -> Settings:
    """The revision's settings, with the replicas of `mode`: scaling makes no revision."""
    spec = with_defaults(pb.Service(spec=readable_spec(revision))).spec
    scale_like(spec.mode, mode)
    clear_default_writer(spec)
    container = spec.task_template.container_spec
    # A digest may come from a lookup, and an export has no seccomp profile.
    keys = {**describe_service(stack, spec), "image": with_tag(container.image.partition("@")[0])}
    profile = container.privileges.seccomp.profile
    return dict(_flattened(keys, "")) | ({("x-swarmlet.security_opt", "seccomp"): profile} if profile else {})


def _flattened(value: Any, path: str) -> Iterator[tuple[Setting, Any]]:
    """Flattens nested Compose keys into pairs of a setting and a comparable value."""
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _flattened(item, f"{path}.{key}".removeprefix("."))
    elif isinstance(value, list) and path.rpartition(".")[2] not in _WHOLE_LISTS:
        for entry in value:
            if isinstance(entry, dict):
                names = next((names for names in _ENTRY_NAMES if names[0] in entry), ())
                inner = f"{path}[{' '.join(str(entry[name]) for name in names if name in entry)}]"
                yield (inner, ""), True
                yield from _flattened(entry, inner)
            else:
                yield (path, str(entry)), True
    else:
        yield (path, ""), repr(value)


def _differing(one: Settings, other: Settings) -> set[Setting]:
    return {setting for setting in one.keys() | other.keys() if one.get(setting) != other.get(setting)}


def _listed(settings: set[Setting]) -> str:
    """Joins the settings' paths for a message, omitting those inside an entry that is listed itself."""
    paths = {path for path, _ in settings}
    outer = sorted(path for path in paths if "]." not in path or path.partition("].")[0] + "]" not in paths)
    return first_few(outer, _NAMES_MAX)
