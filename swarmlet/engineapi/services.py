"""`/services`: created, listed, shown, changed, rolled back and removed."""

from copy import deepcopy
from typing import Any

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.api.docker_json import to_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.jobs import is_run_finished, schedule_of
from swarmlet.control.serving.frontend import pin_image, rebuild_warnings
from swarmlet.engineapi.daemon_interface import control_of, node_of
from swarmlet.engineapi.images import pins_itself, registry_auth
from swarmlet.engineapi.params import filters_of, message_of, object_version, strict_flag
from swarmlet.engineapi.preserve_fields import preserve_fields
from swarmlet.engineapi.responses import adapt_task_spec, done, json_response, listing
from swarmlet.engineapi.versions import version_of

_AUTH_SOURCES = ("", "spec", "previous-spec")
UNCHANGED = web.AppKey("unchanged", dict[str, int])
"""The services whose last update here changed nothing, with their versions, by id.

Docker counts such an update: afterwards the previous spec equals the present one. Programs that
keep images up to date compare the two to see whether there was an update. The swarm keeps the spec
from before the last change, which a rollback needs, so only the answers here follow Docker.
"""
_UNCHANGED_MAX = 10_000
_ENDED = (pb.UPDATE_STATE_COMPLETED, pb.UPDATE_STATE_ROLLBACK_COMPLETED)


async def list_services(request: web.Request) -> web.Response:
    requested = pb.ListServicesRequest(filters=filters_of(request), status=strict_flag(request, "status"))
    stored_services = (await control_of(request).list_services(requested)).services
    return await listing(stored_services, lambda service: _to_docker_service(request, service))


async def inspect(request: web.Request) -> web.Response:
    """Returns a service as Docker's JSON, with defaults in its spec if the client asks for them."""
    has_defaults = strict_flag(request, "insertDefaults")
    service = await _get_service(request)
    document = _to_docker_service(request, service)
    if has_defaults:
        spec = with_defaults(service).spec
        spec.task_template.container_spec.dns_config.SetInParent()
        document["Spec"] = _to_docker_spec(spec)
    return json_response(document)


async def create(request: web.Request) -> web.Response:
    """Creates a service, and returns its id and any warnings."""
    spec = await message_of(request, pb.ServiceSpec)
    spec.task_template.container_spec.pull_auth = registry_auth(request)
    warnings = [] if pins_itself(request) else await _pin_new(request, spec.task_template)
    created = await control_of(request).create_service(pb.CreateServiceRequest(spec=spec))
    return json_response({"ID": created.service_id, "Warnings": [*warnings, *created.warnings] or None}, 201)


async def _pin_new(request: web.Request, task: pb.TaskSpec) -> list[str]:
    """Pins a new service's image to its digest, keeping the client's platforms. Returns warnings."""
    requested = list(task.placement.platforms)
    warnings = await pin_image(node_of(request), task)
    if requested:
        # The client's choice, and not what an image before had.
        del task.placement.platforms[:]
        task.placement.platforms.extend(requested)
    return warnings


async def update(request: web.Request) -> web.Response:
    """Updates a service or rolls it back. An update keeps the fields that the client does not know."""
    version = object_version(request, "service")
    auth_source = request.query.get("registryAuthFrom", "")
    if auth_source not in _AUTH_SOURCES:
        raise InvalidArgument(f"invalid registryAuthFrom '{auth_source}'")
    rollback = request.query.get("rollback", "")
    spec = await message_of(request, pb.ServiceSpec)
    current = await _get_service(request)
    warnings = []
    if rollback != "previous":
        spec.task_template.container_spec.pull_auth = registry_auth(request)
        preserve_fields(spec, current.spec, version_of(request))
        before, after = (s.task_template.container_spec.image for s in (current.spec, spec))
        # The same text asks for nothing new, whatever the registry has by now.
        if before != after and not pins_itself(request):
            warnings = await pin_image(node_of(request), spec.task_template, current)
    requested = pb.UpdateServiceRequest(service_id=current.id, version=version, spec=spec, rollback=rollback)
    updated = await control_of(request).update_service(requested)
    _note_update(request, current, updated.service)
    if updated.service.spec == current.spec:
        # Clients always send the whole spec, so only an update without changes shows what the user is after.
        warnings += await rebuild_warnings(node_of(request), current, current.spec)
    return json_response({"Warnings": [*warnings, *updated.warnings] or None})


def _note_update(request: web.Request, before: pb.Service, after: pb.Service) -> None:
    """Records in UNCHANGED whether this update left the service's spec as it was."""
    noted = request.app[UNCHANGED]
    noted.pop(after.id, None)
    if after.spec_version == before.spec_version:
        noted[after.id] = after.version.index
    while len(noted) > _UNCHANGED_MAX:
        del noted[next(iter(noted))]


async def remove_service(request: web.Request) -> web.Response:
    await control_of(request).remove_service(pb.RemoveServiceRequest(service_id=request.match_info["id"]))
    return done()


async def _get_service(request: web.Request) -> pb.Service:
    requested = pb.GetServiceRequest(reference=request.match_info["id"])
    return (await control_of(request).get_service(requested)).service


def _to_docker_service(request: web.Request, service: pb.Service) -> dict[str, Any]:
    document = to_docker(service) | {"Spec": _to_docker_spec(service.spec)}
    status = service.update_status
    if status.state == pb.UPDATE_STATE_HELD:
        # The only state in which Docker's clients stop waiting and print the message.
        document["UpdateStatus"]["State"] = "paused"
    elif status.output:
        document["UpdateStatus"]["Message"] = f"{status.message}\n{status.output}"
    elif _applies_to_later_runs(service):
        # Docker's client would wait for the present run, which may be over or may never have begun.
        document["UpdateStatus"] = {"State": "completed", "Message": "the update applies to later runs"}
    document["Endpoint"] = _to_docker_endpoint(service)
    # Not after any later change, such as another client's update or a rollback.
    if request.app[UNCHANGED].get(service.id) == service.version.index:
        document["PreviousSpec"] = document["Spec"]
        if service.update_status.state in _ENDED:
            # This status is an earlier update's, not that of the no-op for which the client waits.
            document.pop("UpdateStatus", None)
    elif service.HasField("previous_spec"):
        document["PreviousSpec"] = _to_docker_spec(service.previous_spec)
    return document


def _applies_to_later_runs(service: pb.Service) -> bool:
    """Whether the service is a scheduled job, or was one until its last update, and awaits no forced run."""
    specs = (service.spec, service.previous_spec)
    is_forced = service.spec.task_template.force_update > service.previous_spec.task_template.force_update
    awaits_run = is_forced and not is_run_finished(service.job_status)
    return any(schedule_of(spec.mode) is not None for spec in specs) and not awaits_run


def _to_docker_endpoint(service: pb.Service) -> dict[str, Any]:
    """Returns the service's endpoint as Docker shows it.

    Docker has none without ports and networks, and an entry without an address for networks like host.
    """
    endpoint = deepcopy(service.endpoint)
    networks = [attachment.target for attachment in service.spec.task_template.networks]
    if not (endpoint.ports or endpoint.virtual_ips or networks):
        return {"Spec": {}}
    endpoint.spec.SetInParent()
    if endpoint.spec.mode == pb.ENDPOINT_MODE_VIP:
        with_address = {vip.network_id for vip in endpoint.virtual_ips}
        endpoint.virtual_ips.extend(
            pb.VirtualIP(network_id=network_id) for network_id in networks if network_id not in with_address
        )
    return to_docker(endpoint)


def _to_docker_spec(spec: pb.ServiceSpec) -> dict[str, Any]:
    document = to_docker(spec)
    task = document.setdefault("TaskTemplate", {})
    task.setdefault("Runtime", "container")
    adapt_task_spec(task)
    # Proxies and Terraform look for the mode, which Docker's own program always sends.
    document.setdefault("EndpointSpec", to_docker(spec.endpoint_spec))
    return document


ROUTES = (
    ("GET", "/services", list_services),
    ("GET", "/services/{id}", inspect),
    ("POST", "/services/create", create),
    ("POST", "/services/{id}/update", update),
    ("DELETE", "/services/{id}", remove_service),
)
