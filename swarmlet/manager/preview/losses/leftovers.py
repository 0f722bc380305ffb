"""Data that a project has left behind, and would now start without.

After `compose down` no service says where the data is, but its claim still says who has used it. So a new
name of a volume, a data folder or the project's folder is noticed at the next `compose up`, and so is the
return to a name whose data has been copied elsewhere since.
"""

from collections.abc import Iterator

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.manager.preview.change import ProposedChange, is_same_program, is_stopped
from swarmlet.manager.preview.losses.advice import COPIED_EARLY, how_to_claim, how_to_copy
from swarmlet.manager.preview.slots import filled_at
from swarmlet.placement.fit import model_task
from swarmlet.rules.commands.losses import loses_data
from swarmlet.rules.data.storage import Storage, claimable_names, name_for
from swarmlet.rules.data.volumes import describe_claimed, is_path
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import ignores_claims, writers_of


def forgotten_data(change: ProposedChange) -> Iterator[pb.Loss]:
    """Yields each volume or path of a project's new services that lacks the data of an unused predecessor."""
    view = change.view
    new = [
        (spec, name, target)
        for spec in change.specs.values()
        if _is_new_service(change, spec)
        for name, target in _written(spec)
        if not writers_of(view, name)
    ]
    if not new:
        return
    specs = change.specs_after()
    stacks = {spec.labels.get(STACK_LABEL, "") for spec in specs}
    users: dict[str, list[pb.ServiceSpec]] = {}
    for spec in specs:
        if spec.task_template.container_spec.mounts:
            for name in claimable_names(_model_first_replica(spec)):
                users.setdefault(name, []).append(spec)
    claims = [claim for claim in view.volume_claims if not claim.spec.released]
    claims.sort(key=lambda claim: _last_use(claim).ToNanoseconds(), reverse=True)
    stack = change.request.stack
    for spec, name, target in new:
        project_losses: list[tuple[str, pb.Loss]] = []
        for claim in claims:
            if claim.spec.name == name:
                continue
            project = _former_project(claim, stack, spec, name, target)
            if not project or filled_at(view, claim.spec.name, claim.spec.node_id) is None:
                continue
            mounting = users.get(claim.spec.name, [])
            if mounting:
                # The data was not forgotten if this project still mounts it, or only other programs do.
                if project == stack or not any(is_same_program(spec, user) for user in mounting):
                    continue
            elif project != stack and project in stacks:
                # A project that is still deployed has dropped that data on purpose, and is not this one.
                continue
            is_unused = all(map(is_stopped, mounting))
            if loss := _evaluate_claim(change, spec, name, claim, project, is_unused=is_unused):
                project_losses.append((project, loss))
        yield from _relevant(project_losses, stack)


def _is_new_service(change: ProposedChange, spec: pb.ServiceSpec) -> bool:
    """Whether the service is in a project, keeps data, and has no predecessor to be compared with."""
    has_predecessor = change.view.services.by_name(spec.name) is not None or spec.name in change.renamed
    keeps_data = not ignores_claims(spec.task_template.placement)
    return spec.name in change.project and keeps_data and not has_predecessor


def _evaluate_claim(
    change: ProposedChange,
    spec: pb.ServiceSpec,
    name: str,
    claim: pb.VolumeClaim,
    project: str,
    *,
    is_unused: bool,
) -> pb.Loss | None:
    """Decides whether a service that starts on `name` should have had the data that `project` has claimed.

    A refusal stops a deployment, so it needs strong evidence. Nobody may be using the old data: beside a
    running project, this may well be a second one, as for staging. And either the file calls the volume what
    the old file called it, or a user has copied the data from this volume into the other one. With only a
    part of that evidence, a start on a new volume gets a warning.
    """
    view = change.view
    stack = change.request.stack
    is_same_volume = project == stack or _has_same_key(claim.spec.name, project, name, stack)
    is_new = _is_new(view, name)
    lacks_data = is_same_volume and (is_new or _is_early_copy(view, name, claim))
    is_outdated = not is_new and _was_succeeded(view, name, claim)
    if is_unused and (lacks_data or is_outdated):
        return _refusal(change, spec, name, claim, project)
    if is_new and (is_same_volume or is_unused) and project != change.request.overridden_stack:
        return _warning(change, spec, name, claim.spec, project)
    return None


def _relevant(project_losses: list[tuple[str, pb.Loss]], stack: str) -> list[pb.Loss]:
    """Chooses which losses to report. Each comes with its project; the data that was used last is first."""
    refusals: dict[str, pb.Loss] = {}
    for project, loss in project_losses:
        if loses_data(loss):
            refusals.setdefault(project, loss)
    if next(iter(refusals), None) == stack:
        return [refusals[stack]]
    # Only the user knows which of several projects this one continues, so all of them are named.
    return list(refusals.values()) or [loss for _, loss in project_losses[:1]]


def _last_use(claim: pb.VolumeClaim) -> Timestamp:
    return claim.unused_since if claim.HasField("unused_since") else claim.updated_at


def _has_same_key(one: str, one_stack: str, other: str, other_stack: str) -> bool:
    """Whether two projects' files have the same name for these volumes."""
    return other.startswith(f"{other_stack}_") and one == one_stack + other.removeprefix(other_stack)


def _is_new(view: Tables, name: str) -> bool:
    """Whether no node has the volume or path, and nothing claims it."""
    return not view.nodes.count("volume", name) and not view.volume_claims.count("name", name)


def _copied_at(view: Tables, name: str) -> int:
    """When a user has last put data there, in nanoseconds; 0 if nobody has."""
    node_ids = {claim.spec.node_id for claim in view.volume_claims.find("name", name)}
    node_ids.update(node.id for node in view.nodes.find("volume", name))
    return max((filled_at(view, name, node_id) or 0 for node_id in node_ids), default=0)


def _is_early_copy(view: Tables, name: str, other: pb.VolumeClaim) -> bool:
    """Whether the volume `name` is an unused manual copy, made before the last use of the volume `other`."""
    was_used = any(claim.uses for claim in view.volume_claims.find("name", name))
    return not was_used and 0 < _copied_at(view, name) < other.unused_since.ToNanoseconds()


def _was_succeeded(view: Tables, name: str, other: pb.VolumeClaim) -> bool:
    """Whether `other` is a manual copy that tasks have used, made after the last use of volume `name`."""
    ends = [claim.unused_since.ToNanoseconds() for claim in view.volume_claims.find("name", name)]
    return bool(other.uses) and _copied_at(view, other.spec.name) > max([*ends, _copied_at(view, name)])


def _model_first_replica(spec: pb.ServiceSpec) -> pb.Task:
    return model_task(pb.Service(spec=spec), (1, ""))


def _written(spec: pb.ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yields the local volumes and paths that the first replica may write to, each with its target."""
    task = _model_first_replica(spec)
    names = claimable_names(task)
    for mount in (mount for mount in task.spec.container_spec.mounts if not mount.read_only):
        storage = Storage.of(mount)
        if (name := name_for(task, storage)) in names:
            yield name, storage.target


def _former_project(claim: pb.VolumeClaim, stack: str, spec: pb.ServiceSpec, name: str, target: str) -> str:
    """Returns the project in which the claimed data had the place that `name` has now; else empty."""
    # A project's name is the prefix of its services and volumes. The rest of a name outlasts a renaming.
    key = spec.name.removeprefix(stack)
    suffix = name.removeprefix(stack) if name.startswith(f"{stack}_") else None
    uses = [use for use in claim.uses if use.target == target and use.stack]
    if any(use.service == spec.name for use in uses):
        return stack
    if former_stacks := [use.stack for use in uses if use.service == use.stack + key]:
        return former_stacks[-1]
    # Releases up to 0.4 have recorded no uses.
    if not claim.uses and suffix and claim.spec.name.endswith(suffix) and not is_path(claim.spec.name):
        return claim.spec.name.removesuffix(suffix)
    return ""


def _how_to_keep(change: ProposedChange, name: str, old_name: str, project: str) -> str:
    """Returns advice on how to keep using the old data: by the old project name, the old mount, or both."""
    stack = change.request.stack
    steps = [_how_to_set_project_name(change, project)] if project != stack else []
    if not _has_same_key(old_name, project, name, stack):
        steps.append("mount it as before")
    return ", and ".join(steps)


def _how_to_set_project_name(change: ProposedChange, project: str) -> str:
    if change.request.overridden_stack:
        return f'use "--project-name {project}"'
    return f'write "name: {project}" at the top of the file'


def _warning(
    change: ProposedChange, spec: pb.ServiceSpec, name: str, old: pb.VolumeClaimSpec, project: str
) -> pb.Loss:
    """Builds the warning that a service starts on a new volume while a project has data for it."""
    return pb.Loss(
        kind=pb.LOSS_KIND_RISK,
        service=spec.name,
        text=f"service {spec.name} starts on the new {describe_claimed(name)}, while project {project} has "
        f"the same service with data in {describe_claimed(old.name)}",
        remedy=f"if {change.request.stack} is that project, {_how_to_keep(change, name, old.name, project)}",
    )


def _refusal(
    change: ProposedChange, spec: pb.ServiceSpec, name: str, claim: pb.VolumeClaim, project: str
) -> pb.Loss:
    """Builds the loss for a service that would start without the data that a project has left."""
    view = change.view
    old = claim.spec
    node = view.nodes.get(old.node_id) or pb.Node()
    copy = how_to_copy(view, old.name, old.node_id, name, old.node_id)
    leftover_text = f"that project {project} has left in {describe_claimed(old.name)} on {old.hostname}"
    if claim.HasField("unused_since"):
        leftover_text += f" (last used {claim.unused_since.ToDatetime():%Y-%m-%d %H:%M} UTC)"
    remedy = f"to go on with that data, {_how_to_keep(change, name, old.name, project)}; or {copy}"
    if _is_new(view, name):
        constraints = spec.task_template.placement.constraints
        is_fit = node.status.state == pb.NODE_STATE_READY and node_matches(constraints, node)
        text = f"the new {describe_claimed(name)}, without the data {leftover_text}"
        remedy += f". To start empty, run {how_to_claim(view, name, old.node_id if is_fit else '')}"
    else:
        text = f"{describe_claimed(name)}, without the newer data {leftover_text}"
        text += f", which {COPIED_EARLY}" if _is_early_copy(view, name, claim) else ""
    text = f"service {spec.name} would start on {text}"
    return pb.Loss(kind=pb.LOSS_KIND_EMPTY_VOLUME, service=spec.name, text=text, remedy=remedy)
