"""`/secrets` and `/configs`, which have the same requests. No response contains a secret's data."""

from __future__ import annotations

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
"""By the word for one object, which the names of control's operations and fields contain too."""


async def list_all(word: str, request: web.Request) -> web.Response:
    filters = filters_of(request)
    # Whole names, where the filter `name` matches prefixes.
    names = {name for each in filters if each.key == "names" for name in each.values}
    known = [each for each in filters if each.key != "names"]
    found = getattr(await send_request(control_of(request), f"list_{word}s", filters=known), f"{word}s")
    return await listing([each for each in found if not names or each.spec.name in names])


async def inspect(word: str, request: web.Request) -> web.Response:
    found = await send_request(control_of(request), f"get_{word}", reference=request.match_info["id"])
    return json_response(to_docker(getattr(found, word)))


async def create(word: str, request: web.Request) -> web.Response:
    made = await send_request(
        control_of(request), f"create_{word}", spec=await message_of(request, _SPECS[word])
    )
    return json_response({"ID": getattr(made, f"{word}_id")}, 201)


async def update(word: str, request: web.Request) -> web.Response:
    """Updates a secret or config.

    Other data makes a new version of the object, to which the services that use it are updated.
    """
    current = {f"{word}_id": request.match_info["id"], "version": object_version(request, word)}
    spec: Any = await message_of(request, _SPECS[word])
    # Of Docker's commands, only `stack deploy` sends data for an existing object.
    from_stack = bool(spec.data) and STACK_LABEL in spec.labels
    await send_request(control_of(request), f"update_{word}", spec=spec, from_stack=from_stack, **current)
    return done()


async def remove(word: str, request: web.Request) -> web.Response:
    await send_request(control_of(request), f"remove_{word}", **{f"{word}_id": request.match_info["id"]})
    return done(204)


ROUTES = tuple(
    (method, f"/{word}s{path}", partial(handler, word))
    for word in _SPECS
    for method, path, handler in (
        ("GET", "", list_all),
        ("GET", "/{id}", inspect),
        ("POST", "/create", create),
        ("POST", "/{id}/update", update),
        ("DELETE", "/{id}", remove),
    )
)
