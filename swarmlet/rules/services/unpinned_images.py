"""Images that are named only by a tag, so that a rebuild changes no spec and replaces no task. Pure."""

from collections.abc import Sequence

from swarmlet.api import pb
from swarmlet.api.pushed_images import is_pushed
from swarmlet.api.updatestate import PAUSED, UPDATING
from swarmlet.rules.services.revision import revision_digest


def is_unpinned(image: str) -> bool:
    """Whether the name may mean another build on another node, or at another time."""
    return not ("@" in image or image.startswith("sha256:") or is_pushed(image))


def may_be_local(image: str) -> bool:
    """Whether a node that lacks the image may be unable to get it: it has no digest, and was not pushed."""
    return bool(image) and "@" not in image and not is_pushed(image)


def misses_rebuild(service: pb.Service, after: pb.ServiceSpec) -> bool:
    """Whether the update leaves tasks running on whichever build of their tag they have started with."""
    if service.update_status.state in (*UPDATING, *PAUSED):
        return False
    before = service.spec
    modes = (before.mode, after.mode)
    keeps_running = all(mode.HasField("global") or mode.replicated.replicas for mode in modes)
    image = after.task_template.container_spec.image
    return keeps_running and is_unpinned(image) and revision_digest(before) == revision_digest(after)


def rebuild_warning(names: Sequence[str]) -> str:
    """Returns the warning that these services keep running an old build of their image's tag."""
    return (
        f"no task of {', '.join(names)} is replaced: the image has the same tag and no digest, so a rebuild "
        f'is not noticed. "swarmlet service restart {" ".join(names)}" runs the build that each node has; '
        '"swarmlet image push IMAGE" gives a build a name that all nodes can run'
    )
