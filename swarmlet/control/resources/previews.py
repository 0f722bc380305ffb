"""Dry runs: the checks of proposed specs that only a manager can make. Nothing is changed."""

import hmac
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from swarmlet.api import pb
from swarmlet.control.resources.revisions import stored_login
from swarmlet.control.resources.service_admission import PlannedSpec, Scope, admit
from swarmlet.control.resources.services import Services
from swarmlet.control.resources.volume_warnings import sharing_warnings
from swarmlet.control.validation.service_spec import fill_defaults
from swarmlet.rules.commands.losses import describe_loss
from swarmlet.store.tables import Tables

type PlacementTrial = Callable[
    [Tables, pb.PreviewServicesRequest, datetime], Awaitable[Mapping[str, Sequence[pb.UnplacedTasks]]]
]
"""A dry run of the scheduler. Maps the name of each service that it tried to the tasks that found no node."""


@dataclass(eq=False, repr=False, kw_only=True)
class Previews(Services):
    try_placement: PlacementTrial

    async def preview_losses(self, request: pb.PreviewLossesRequest) -> pb.PreviewLossesResponse:
        """Returns the harm, such as lost data or downtime, that a change of services or nodes would do.

        Nothing is changed.
        """
        return pb.PreviewLossesResponse(losses=await self.find_losses(self.store.view, request, self.now()))

    async def preview_services(self, request: pb.PreviewServicesRequest) -> pb.PreviewServicesResponse:
        """Returns what deploying the specs would change, and changes nothing.

        Raises InvalidArgument, and FailedPrecondition while a volume of a service is being moved.
        """
        response = pb.PreviewServicesResponse()
        earlier: list[pb.ServiceSpec] = []
        for spec in request.specs:
            fill_defaults(spec)
        change = pb.PreviewLossesRequest(specs=request.specs, removed_service_ids=request.removed_service_ids)
        lost = [] if request.losses_shown else await self.find_losses(self.store.view, change, self.now())
        for spec in request.specs:
            preview = response.services.add(name=spec.name)
            current = self.store.view.services.by_name(spec.name)
            if current is not None:
                container = spec.task_template.container_spec
                stored = stored_login(self.store.view, current, container.image)
                container.pull_auth = container.pull_auth or stored
                preview.has_new_credentials = not hmac.compare_digest(container.pull_auth, stored)
            planned = PlannedSpec(spec)
            admit(self.store.view, current or pb.Service(), planned, self.checks, self.now(), Scope.DATA)
            before = None if current is None else current.spec
            warnings = [
                *(describe_loss(loss) for loss in lost if loss.service == spec.name),
                *self._warnings(spec, before),
                *sharing_warnings(self.store.view, spec, before, earlier),
            ]
            preview.warnings.extend(dict.fromkeys(warnings))
            earlier.append(spec)
        unplaced = await self.try_placement(self.store.view, request, self.now())
        for preview in response.services:
            preview.is_tried = preview.name in unplaced
            preview.unplaced.extend(unplaced.get(preview.name, ()))
        return response
