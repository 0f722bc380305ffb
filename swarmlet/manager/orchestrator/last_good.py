"""Checks whether a service's last good revision can still run: for a rollback, or during a paused update."""

from swarmlet.api import pb
from swarmlet.api.updatestate import PAUSED
from swarmlet.control.resources.revisions import (
    network_names,
    rejoin_networks,
    revisions_of,
    with_present_safeguards,
)
from swarmlet.manager.orchestrator.tasks import EarlierRevision
from swarmlet.rules.data.writers import rollback_refusal
from swarmlet.rules.services.privileges import spec_refusal
from swarmlet.rules.services.revision import is_held_back
from swarmlet.rules.services.updates import is_verified, last_good_spec
from swarmlet.store.tables import REFERENCES, Tables


def fallback_revision(view: Tables, service: pb.Service) -> EarlierRevision | None:
    """Returns the last good revision if added replicas get it; None if they get the current one.

    They get it while a rollout is at its `pre_start` steps or canaries. They also do while an update or a
    rollback is paused, if that revision can still run.
    """
    spec, obstacle = last_good_spec(service), ""
    if not is_held_back(service):
        if service.update_status.state not in PAUSED or is_verified(service):
            return None
        spec, obstacle = prepare_earlier_spec(view, service, spec)
    return None if obstacle else EarlierRevision(spec, service.last_good.spec_version)


def prepare_earlier_spec(
    view: Tables, service: pb.Service, earlier: pb.ServiceSpec
) -> tuple[pb.ServiceSpec, str]:
    """Returns an earlier spec as the service would run it now, and the reason if it cannot run."""
    spec = with_present_safeguards(earlier, service.spec)
    obstacle = (
        rejoin_networks(view, spec, network_names(revisions_of(view, service)))
        or _missing_reference(view, spec)
        or spec_refusal(view.cluster(), spec)
        or rollback_refusal(service.spec, spec, view.nodes)
    )
    return spec, obstacle


def _missing_reference(view: Tables, spec: pb.ServiceSpec) -> str:
    """Names an object that the spec refers to and that was removed; empty if there is none."""
    for kind in REFERENCES:
        for object_id in view.services.keys(kind, pb.Service(spec=spec)):
            if view.table_of_kind(kind).get(str(object_id)) is None:
                return f"{kind} {object_id} was removed"
    return ""
