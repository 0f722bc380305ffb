"""Data that a project has left behind, and would now start without.

After `compose down` no service says where the data is, but its claim still says who has used it. So a new
name of a volume, a data folder or the project's folder is noticed at the next `compose up`.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.manager.losses.advice import how_to_claim, how_to_copy
from swarmlet.manager.losses.change import Change, is_same_program, is_stopped
from swarmlet.manager.losses.slots import filled_at
from swarmlet.manager.scheduler.trial import model_task
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.losses import loses_data
from swarmlet.rules.storage import Storage, claimable_names, name_for
from swarmlet.rules.volumes import describe_claimed, is_path
from swarmlet.store.volumes import ignores_claims


def forgotten_data(change: Change) -> Iterator[pb.Loss]:
    """Yields each new volume or path of a project's new services that has a filled, unused predecessor."""
    view = change.view
    new = [
        (spec, name, target)
        for spec in change.specs.values()
        if spec.name in change.project
        and view.services.by_name(spec.name) is None
        and spec.name not in change.renamed
        and not ignores_claims(spec.task_template.placement)
        for name, target in _written(spec)
        if not view.nodes.count("volume", name) and not view.volume_claims.count("name", name)
    ]
    if not new:
        return
    specs = change.specs_after()
    stacks = {spec.labels.get(STACK_LABEL, "") for spec in specs}
    users: dict[str, list[pb.ServiceSpec]] = {}
    for spec in specs:
        for name in claimable_names(_first_task(spec)) if spec.task_template.container_spec.mounts else ():
            users.setdefault(name, []).append(spec)
    claims = [claim for claim in view.volume_claims if not claim.spec.released]
    claims.sort(key=lambda claim: claim.updated_at.ToNanoseconds(), reverse=True)
    for spec, name, target in new:
        found = []
        for claim in claims:
            project = _former_project(claim, change.request.stack, spec, name, target)
            if not project or filled_at(view, claim.spec.name, claim.spec.node_id) is None:
                continue
            mounting = users.get(claim.spec.name, [])
            if not mounting:
                # A project that is still deployed has dropped that data on purpose, and is not this one.
                if project == change.request.stack or project not in stacks:
                    found.append(_refusal(change, spec, name, claim.spec, project))
            elif project != change.request.stack and any(is_same_program(spec, each) for each in mounting):
                # Beside a running project, this may well be a second one, as for staging.
                is_unused = all(map(is_stopped, mounting))
                describe = _refusal if is_unused else _warning
                found.append(describe(change, spec, name, claim.spec, project))
        yield from sorted(found, key=loses_data, reverse=True)[:1]


def _first_task(spec: pb.ServiceSpec) -> pb.Task:
    return model_task(pb.Service(spec=spec), (1, ""))


def _written(spec: pb.ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yields the local volumes and paths that the first replica may write to, each with its target."""
    task = _first_task(spec)
    names = claimable_names(task)
    for mount in (each for each in task.spec.container_spec.mounts if not each.read_only):
        storage = Storage.of(mount)
        if (name := name_for(task, storage)) in names:
            yield name, storage.target


def _former_project(claim: pb.VolumeClaim, stack: str, spec: pb.ServiceSpec, name: str, target: str) -> str:
    """Returns the project in which the claimed data had the place that `name` has now; else empty."""
    key = spec.name.removeprefix(stack)
    suffix = name.removeprefix(stack) if name.startswith(f"{stack}_") else None
    for use in (each for each in claim.uses if each.target == target and each.stack):
        if use.service == spec.name:
            return stack
        if suffix and (use.service, claim.spec.name) == (use.stack + key, use.stack + suffix):
            return use.stack
    # Releases before feature level 6 have recorded no uses.
    if not claim.uses and suffix and claim.spec.name.endswith(suffix) and not is_path(claim.spec.name):
        return claim.spec.name.removesuffix(suffix)
    return ""


def _warning(
    change: Change, spec: pb.ServiceSpec, name: str, old: pb.VolumeClaimSpec, project: str
) -> pb.Loss:
    return pb.Loss(
        kind=pb.LOSS_KIND_RISK,
        service=spec.name,
        text=f"service {spec.name} starts on the new {describe_claimed(name)}, while project {project} has "
        f"the same service with data in {describe_claimed(old.name)}",
        remedy=f'if {change.request.stack} is that project, write "name: {project}" at the top of the file',
    )


def _refusal(
    change: Change, spec: pb.ServiceSpec, name: str, old: pb.VolumeClaimSpec, project: str
) -> pb.Loss:
    view, node = change.view, change.view.nodes.get(old.node_id) or pb.Node()
    is_renamed = project != change.request.stack
    keep = f'write "name: {project}" at the top of the file' if is_renamed else "mount it as before"
    copy = how_to_copy(view, old.name, old.node_id, name, old.node_id)
    is_fit = node.status.state == pb.NODE_STATE_READY and node_matches(
        spec.task_template.placement.constraints, node
    )
    return pb.Loss(
        kind=pb.LOSS_KIND_EMPTY_VOLUME,
        service=spec.name,
        text=f"service {spec.name} would start on the new {describe_claimed(name)}, without the data that "
        f"project {project} has left in {describe_claimed(old.name)} on {old.hostname}",
        remedy=f"to go on with that data, {keep}; or {copy}. To start empty, run "
        f"{how_to_claim(view, name, old.node_id if is_fit else '')}",
    )
