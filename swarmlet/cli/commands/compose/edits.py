"""Compares deployed services with the project's files, for the commands that do not deploy.

They work without the files and their variables. But where there are files, such a command either uses them,
or says in one line that they differ.
"""

import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.compose.mount_checks import FolderChecks
from swarmlet.cli.commands.compose.unset_variables import lost_variables
from swarmlet.cli.commands.compose.up import Swarm, read_swarm, with_only
from swarmlet.cli.commands.stack.deploy import carry_out
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.requests import stack_filter
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.terminal import one_line
from swarmlet.compose import IMAGE_LABEL
from swarmlet.compose.up.changes import listed
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.names import object_name, service_name
from swarmlet.compose.up.translation import Translation, translate
from swarmlet.stack.history import Histories
from swarmlet.stack.plan import DeploymentPlan, ServiceChange, make_plan
from swarmlet.stack.references import refer_by_id, versions_of
from swarmlet.stack.state import State, read_state

_FILES = "mounted files"
_UNEDITED_FILES = "mounted files that were not edited since the last deployment or rollback"
_STORE_OPTIONS = {"allow_data_loss": False, "detach": False, "quiet": True, "wait_timeout": None}


@dataclass(frozen=True)
class _Edits:
    """How the project's files differ from the deployed services."""

    directory: Path
    translation: Translation
    plan: DeploymentPlan
    state: State
    kinds: Mapping[str, Sequence[str]]
    """The kinds of difference, by the key of each service that has any."""
    paths: Mapping[str, Sequence[Path]]
    """The local files that differ, by service key."""

    def names(self, keys: Collection[str]) -> str:
        """Lists the names of the first few files that differ for the services `keys`."""
        names = sorted({os.path.relpath(path, self.directory) for key in keys for path in self.paths[key]})
        return listed(names[:10], len(names))


def warn_of_edits(client: Client, services: Sequence[pb.Service]) -> None:
    """Warns if the project's files differ from these deployed services."""
    if edits := _compare(client, services):
        _warn(edits, edits.kinds)


def bring_files(
    client: Client, services: Sequence[pb.Service], starting: Sequence[pb.ServiceSpec], histories: Histories
) -> Translation | None:
    """Uploads the edited mounted files, points the specs in `starting` at them, and warns of other edits.

    Returns the translation if a spec was changed. A service whose image, variables or settings differ too
    keeps its files, as the new ones may need those. So does one with a differing file that is no edit since
    its deployment: the checkout is behind, or the release was rolled back. An older untracked file does not
    differ here, since the translation has held it back.
    """
    edits = _compare(client, services)
    if edits is None:
        return None
    specs = {spec.name: spec for spec in starting}
    kinds = dict(edits.kinds)
    edited = []
    for change in edits.plan.services:
        if change.spec.name not in specs or kinds.get(change.key) != [_FILES]:
            continue
        deployed_ns = histories[change.spec.name].files_deployed_ns
        if all(_modified_ns(path) > deployed_ns for path in edits.paths[change.key]):
            edited.append(change)
            del kinds[change.key]
        else:
            kinds[change.key] = [_UNEDITED_FILES]
    keys = {change.key for change in edited}
    _warn(edits, kinds)
    unchanged = {
        change.key
        for change in edits.plan.services
        if change.spec.name in specs and change.key not in edits.kinds
    }
    attention.add(edits.translation.notices_of(sorted(keys | unchanged)))
    if not edited:
        return None
    checks = FolderChecks(client, edits.translation, {change.key: change.spec for change in edited})
    checks.refuse(checks_splits=False)
    for change in edited:
        file_names = edits.names([change.key]) or "the edited files"
        click.echo(one_line(f'{change.key}: bringing {file_names}. "swarmlet compose rollback" undoes that'))
    used = {key for change in edited for key in versions_of(change.spec)}
    payloads = [payload for payload in edits.plan.payloads if (payload.kind, payload.spec.name) in used]
    store_objects(client, replace(edits.plan, payloads=payloads, networks=()), edits.state)
    for change in edited:
        new = with_ids(client, change).task_template.container_spec
        container = specs[change.spec.name].task_template.container_spec
        for field in ("configs", "secrets"):
            container.ClearField(field)
            getattr(container, field).extend(getattr(new, field))
    return edits.translation


def translate_with(
    client: Client, keys: Collection[str], adapt: Callable[[Application], None] = lambda _: None
) -> tuple[Application, Translation, Swarm]:
    """Translates the services `keys` of the project into a stack, as `up` does.

    A folder's translation depends on all services that mount it, so the project's other services are included
    unless they have errors. Raises SwarmletError and CliError.
    """
    swarm = read_swarm(client, project.name())

    def attempt(selected: Collection[str]) -> tuple[Application, Translation]:
        application = project.read([*selected])
        adapt(application)
        application.project.findings.check()
        return application, translate(application, swarm.deployed)

    whole = project.read(())
    try:
        application, translation = attempt(
            {*whole.project.section("services"), *_keys_of(whole, swarm.services), *keys}
        )
    except SwarmletError:
        application, translation = attempt(keys)
    if lost := lost_variables(client, application, keys, swarm.services).emptied:
        raise CliError(
            f"the files need variables that are not set here: {', '.join(lost)}; set them, or bring the .env "
            "file that the project was deployed with"
        )
    return application, translation, swarm


def store_objects(client: Client, plan: DeploymentPlan, state: State) -> None:
    """Creates the plan's networks, secrets and configs, without changing any service."""
    if plan.networks or plan.payloads:
        with redirect_stdout(sys.stderr):
            carry_out(
                client,
                replace(plan, services=(), other_users=(), moves=(), warnings=()),
                state,
                _STORE_OPTIONS,
            )


def with_ids(client: Client, change: ServiceChange) -> pb.ServiceSpec:
    """Returns a copy of the change's spec that refers by id to the objects from `store_objects`."""
    kinds: dict[str, Any] = {"network": pb.Network, "secret": pb.Secret, "config": pb.Config}
    in_stack = stack_filter(project.name())
    ids = {
        (word, stored.spec.name): stored.id
        for word, kind in kinds.items()
        for stored in client.find(kind, in_stack)
    }
    spec = deepcopy(change.spec)
    refer_by_id(spec, {**versions_of(spec), **ids, **change.kept_versions})
    return spec


def first_line(error: Exception) -> str:
    return one_line(str(error).partition("\n")[0])


def _compare(client: Client, services: Sequence[pb.Service]) -> _Edits | None:
    """Compares the project's files with the deployed services.

    Returns None if there are no files for these services, or, with a warning, if the files have errors.
    """
    if not services or not project.has_files():
        return None
    try:
        keys = _keys_of(project.read(()), services)
        if not keys:
            return None
        application, translation, _ = translate_with(client, keys)
        stack = replace(with_only(translation.stack, keys), is_project=True)
        state = result_of(read_state(cluster_of(client), stack))
        plan = make_plan(stack, state)
    except (SwarmletError, CliError) as error:
        click.echo(f"Using what is deployed, without a look at the files: {first_line(error)}", err=True)
        return None
    # Compose does not renew these secrets and configs either.
    inline = {name for name, definition in _objects(application) if "file" not in definition}
    kinds = {change.key: sorted({*_differences(change, inline)}) for change in plan.services}
    sources = {
        **translation.edited,
        **{
            name: [Path(definition["file"])]
            for name, definition in _objects(application)
            if "file" in definition
        },
    }
    paths = {
        change.key: sorted({path for name in _other_versions(change) for path in sources.get(name, ())})
        for change in plan.services
    }
    differing = {key: edited_kinds for key, edited_kinds in kinds.items() if edited_kinds}
    return _Edits(application.origin.directory, translation, plan, state, differing, paths)


def _keys_of(application: Application, services: Sequence[pb.Service]) -> list[str]:
    """Returns the keys that these deployed services have in the Compose files."""
    names = {service.spec.name for service in services}
    keys = (*application.project.section("services"), *application.inactive)
    return [key for key in keys if service_name(application.origin.name, key) in names]


def _objects(application: Application) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields the secrets and configs of the files, each with its name in the swarm."""
    compose_project = replace(application.project, stack=application.origin.name)
    for kind in ("configs", "secrets"):
        for key, definition in compose_project.section(kind).items():
            yield object_name(compose_project.name_of(kind, key)), definition


def _other_versions(change: ServiceChange) -> set[str]:
    """Returns the names of the secrets and configs that the change adds, removes or replaces."""
    old = versions_of(change.current.spec) if change.current else {}
    return {name for (_, name), _ in versions_of(change.requested).items() ^ old.items()}


def _modified_ns(path: Path) -> int:
    """Returns the path's modification time, or that of its nearest existing parent if it was removed."""
    return (
        next(candidate for candidate in (path, *path.parents) if os.path.lexists(candidate))
        .lstat()
        .st_mtime_ns
    )


def _differences(change: ServiceChange, inline: Collection[str]) -> Iterator[str]:
    """Yields what the change alters: "image", "variables", "mounted files" or "settings"."""
    if change.current is None:
        return
    new, old = change.requested, deepcopy(change.current.spec)
    containers = new.task_template.container_spec, old.task_template.container_spec
    if new.labels.get(IMAGE_LABEL) != old.labels.get(IMAGE_LABEL):
        yield "image"
    if containers[0].env != containers[1].env:
        yield "variables"
    for name in _other_versions(change):
        yield "variables" if name in inline else _FILES
    targets = [
        (
            {reference.file.name for reference in container.configs},
            {reference.file.name for reference in container.secrets},
        )
        for container in containers
    ]
    for spec in (new, old):
        # The image has a digest and platforms only once it was looked up or built.
        spec.task_template.force_update = 0
        spec.task_template.placement.ClearField("platforms")
        for field in ("image", "pull_auth", "env", "configs", "secrets"):
            spec.task_template.container_spec.ClearField(field)
    if (
        new.task_template != old.task_template
        or new.endpoint_spec != old.endpoint_spec
        or targets[0] != targets[1]
    ):
        yield "settings"


def _warn(edits: _Edits, kinds: Mapping[str, Sequence[str]]) -> None:
    """Warns that the project's files differ from what is deployed, unless `kinds` is empty."""
    if kinds:
        summary = "; ".join(f"{key}: {', '.join(edited_kinds)}" for key, edited_kinds in kinds.items())
        text = f"The project's files differ from what is deployed ({summary})"
        if names := edits.names(kinds):
            text += f" in {names}"
        attention.warn([one_line(f'{text}: "swarmlet compose up" brings them')])
