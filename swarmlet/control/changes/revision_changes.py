"""Compares the revisions of a service, for control, the commands and the dashboard. Pure."""

import re
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from typing import Final

from swarmlet.api import pb
from swarmlet.control.changes.difference import Difference, differences
from swarmlet.store.lineage import scale_spec_like

_DIGEST_LENGTH: Final = len("@sha256:") + 12
_ITEM: Final = re.compile(r"(Env|Secrets|Configs|Labels|Mounts|Networks|Ports|Routes)\[(.*?)\]")


@dataclass(frozen=True)
class HistoryEntry:
    revision: pb.ServiceRevision
    changes: list[Difference]
    """From the revision before; empty for the first."""

    @property
    def author(self) -> str:
        author = self.revision.author
        return f"{author.kind}:{author.name}" if author.kind else ""

    @property
    def summary(self) -> str:
        """One line that names the changed settings. The only values that it shows are images."""
        revision = self.revision
        changed = ", ".join(dict.fromkeys(filter(None, map(_summarize_change, self.changes))))
        if revision.is_rollback:
            rollback = f"rollback to {revision.restores}" if revision.restores else "rollback"
            return f"{rollback}: {changed}" if changed else rollback
        if revision.number == 1:
            return "created" if revision.HasField("author") else "from before the history began"
        return changed or "placement"


def history_of(response: pb.ListRevisionsResponse) -> Iterator[HistoryEntry]:
    """Yields the revisions with their changes, oldest first."""
    before = response.base if response.HasField("base") else None
    for revision in response.revisions:
        yield HistoryEntry(revision, [] if before is None else changes_between(before, revision))
        before = revision


def changes_between(old: pb.ServiceRevision, new: pb.ServiceRevision) -> list[Difference]:
    """Returns the differences of two revisions, without the replicas, and with the names of networks."""
    before, after = readable_spec(old), readable_spec(new)
    scale_spec_like(before, after)
    return differences(before, after)


def readable_spec(revision: pb.ServiceRevision) -> pb.ServiceSpec:
    """Returns a copy of the revision's spec with network names in place of network ids."""
    spec = deepcopy(revision.spec)
    for attachment in (*spec.task_template.networks, *spec.networks):
        attachment.target = revision.network_names.get(attachment.target, attachment.target)
    return spec


def _summarize_change(change: Difference) -> str:
    """Returns a few words for a change.

    `TaskTemplate.ContainerSpec.Env[COLOUR]` is "env COLOUR"; empty for side effects of a new image.
    """
    path = change.path.removeprefix("TaskTemplate.").removeprefix("ContainerSpec.")
    if path == "Image":
        return f"image {_image_change(change.old or '', change.new or '')}"
    if path == "ForceUpdate":
        return "restart"
    if path.startswith("Placement.Platforms") or path == "Labels[com.docker.stack.image]":
        return ""
    if item := _ITEM.search(path):
        is_whole = item.end() == len(path)
        how = (
            " added"
            if is_whole and change.old is None
            else " removed"
            if is_whole and change.new is None
            else ""
        )
        return f"{item[1].lower().removesuffix('s')} {item[2]}{how}"
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", re.split(r"[.\[ ]", path)[0]).lower()


def _image_change(old: str, new: str) -> str:
    """Describes a change of the image by its tags, or by the new digest if the tag is the same."""
    tags = [image.partition("@")[0] for image in (old, new)]
    if tags[0] != tags[1]:
        return " -> ".join(tags)
    return new[: len(tags[1]) + _DIGEST_LENGTH]
