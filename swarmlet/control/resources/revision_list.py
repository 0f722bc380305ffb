"""Lists the revisions of a service. `revisions` has their rules, which commands import too."""

from swarmlet.api import pb
from swarmlet.control.base import ControlBase
from swarmlet.control.references import find_named
from swarmlet.control.resources.revisions import missing_reference, revisions_of
from swarmlet.store.history import REVISIONS_SHOWN


class Revisions(ControlBase):
    async def list_revisions(self, request: pb.ListRevisionsRequest) -> pb.ListRevisionsResponse:
        view = self.store.view
        service = find_named(view.services, request.reference)
        revisions = revisions_of(view, service)
        for revision in revisions:
            revision.obstacle = missing_reference(view, revision)
            revision.spec.task_template.container_spec.ClearField("pull_auth")
        base = revisions[0] if len(revisions) > REVISIONS_SHOWN else None
        return pb.ListRevisionsResponse(revisions=revisions[-REVISIONS_SHOWN:], base=base)
