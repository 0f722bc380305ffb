"""`/secrets` and `/configs`, which have the same requests. No response contains a secret's data."""

from functools import partial
from typing import Any, Final

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.serving.frontend import send_request
from swarmlet.engineapi.daemon_interface import control_of
from swarmlet.engineapi.params import filters_of, message_of, object_version
from swarmlet.engineapi.responses import done, json_response, listing

_SPECS: Final = {"secret": pb.SecretSpec, "config": pb.ConfigSpec}
"""By the kind of object, which is also part of the names of control's operations and fields."""


async def list_all(kind: str, request: web.Request) -> web.Response:
    """Lists the secrets or configs that match the request's filters."""
    filters = filters_of(request)
    # Whole names, where the filter `name` matches prefixes.
    names = {name for filter_ in filters if filter_.key == "names" for name in filter_.values}
    store_filters = [filter_ for filter_ in filters if filter_.key != "names"]
    stored_objects = getattr(
        await send_request(control_of(request), f"list_{kind}s", filters=store_filters), f"{kind}s"
    )
    return await listing([item for item in stored_objects if not names or item.spec.name in names])


async def inspect(kind: str, request: web.Request) -> web.Response:
    """Returns a secret or config as Docker's JSON."""
    response = await send_request(control_of(request), f"get_{kind}", reference=request.match_info["id"])
    return json_response(to_docker(getattr(response, kind)))


async def create(kind: str, request: web.Request) -> web.Response:
    """Creates a secret or config, and returns its id."""
    created = await send_request(
        control_of(request), f"create_{kind}", spec=await message_of(request, _SPECS[kind])
    )
    return json_response({"ID": getattr(created, f"{kind}_id")}, 201)


async def update(kind: str, request: web.Request) -> web.Response:
    """Updates a secret or config.

    Other data makes a new version of the object, to which the services that use it are updated.
    """
    current = {f"{kind}_id": request.match_info["id"], "version": object_version(request, kind)}
    spec: Any = await message_of(request, _SPECS[kind])
    # Of Docker's commands, only `stack deploy` sends data for an existing object.
    from_stack = bool(spec.data) and STACK_LABEL in spec.labels
    await send_request(control_of(request), f"update_{kind}", spec=spec, from_stack=from_stack, **current)
    return done()


async def remove(kind: str, request: web.Request) -> web.Response:
    """Removes a secret or config."""
    await send_request(control_of(request), f"remove_{kind}", **{f"{kind}_id": request.match_info["id"]})
    return done(204)


ROUTES = tuple(
    (method, f"/{kind}s{path}", partial(handler, kind))
    for kind in _SPECS
    for method, path, handler in (
        ("GET", "", list_all),
        ("GET", "/{id}", inspect),
        ("POST", "/create", create),
        ("POST", "/{id}/update", update),
        ("DELETE", "/{id}", remove),
    )
)
