"""Detects that a new project, named after its folder, is already deployed under another name."""

from collections.abc import Iterator
from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.cli.commands.compose.commits import deployed_commit
from swarmlet.client.client import Client
from swarmlet.compose import IMAGE_LABEL
from swarmlet.compose.convert import Stack
from swarmlet.compose.up.checkout import git
from swarmlet.compose.up.loading.discovery import Origin
from swarmlet.compose.up.names import service_name
from swarmlet.rules.commands.notices import Notice


def other_checkouts(client: Client, origin: Origin, stack: Stack) -> Iterator[Notice]:
    """Yields a notice for each deployed project that these files describe too.

    A user who follows the notice overwrites that project, so equal service names are not enough.
    """
    projects: dict[str, dict[str, pb.ServiceSpec]] = {}
    for spec in (service.spec for service in client.find(pb.Service)):
        projects.setdefault(spec.labels.get(STACK_LABEL, ""), {})[spec.name] = spec
    for other in sorted(projects.keys() - {""}):
        outlines = {name: _outline(spec) for name, spec in projects[other].items()}
        local_outlines = {service_name(other, key): _outline(spec) for key, spec in stack.services.items()}
        is_whole = len(local_outlines) == len(outlines) or bool(stack.inactive)
        if (
            is_whole
            and local_outlines.items() <= outlines.items()
            and not _is_unrelated(client, origin, other)
        ):
            yield Notice(
                f"Project {stack.name} is new and named after its folder, and project {other} has the same "
                "services, images and mounts",
                f'To deploy over {other} with these files, write "name: {other}" at the top of the file',
            )


def _outline(spec: pb.ServiceSpec) -> object:
    """Returns a fingerprint of a service that is the same in all checkouts, whatever their versions."""
    container, endpoint = spec.task_template.container_spec, spec.endpoint_spec
    image = spec.labels.get(IMAGE_LABEL, "").removeprefix(f"{spec.labels[STACK_LABEL]}-")
    return (
        image.partition("@")[0].rsplit(":", 1)[0],
        {entry.partition("=")[0] for entry in container.env},
        {*(mount.target for mount in container.mounts), *(config.file.name for config in container.configs)},
        {port.published_port for port in endpoint.ports},
        {route.host for route in endpoint.routes},
    )


def _is_unrelated(client: Client, origin: Origin, other: str) -> bool:
    """Whether the project `other` comes from a commit which this folder's repository has never seen."""
    commit = deployed_commit(client, other)
    if not commit:
        return False
    with suppress(git.GitFailed):
        return not (git.has_commit(origin.directory, commit) or git.is_shallow(origin.directory))
    return False
