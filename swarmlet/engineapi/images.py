"""Images that clients name: their credentials, what a registry has under a name now, and prunes."""

import asyncio

from aiohttp import web

from swarmlet.api.errors import InvalidArgument
from swarmlet.engineapi.daemon_interface import node_of
from swarmlet.engineapi.engine import engine_of
from swarmlet.engineapi.params import filters_of, is_true
from swarmlet.engineapi.proxy import pass_on
from swarmlet.engineapi.responses import json_response, refusal
from swarmlet.engineapi.versions import version_of
from swarmlet.registry import credentials
from swarmlet.registry.reference import ImageReference

AUTH_HEADER = "X-Registry-Auth"
_CLIENTS_PIN_SINCE = (1, 30)


def registry_auth(request: web.Request) -> bytes:
    """Returns the X-Registry-Auth credentials in stored form; empty if none. Raises InvalidArgument."""
    text = request.headers.get(AUTH_HEADER, "")
    if not text:
        return b""
    try:
        return credentials.encode(credentials.decode(text.encode("ascii")))
    except ValueError:
        raise InvalidArgument(f"invalid {AUTH_HEADER} header: expected JSON in base64url") from None


def pins_itself(request: web.Request) -> bool:
    """Whether the client resolves image digests itself. Docker's daemon does it only for very old ones."""
    return version_of(request) >= _CLIENTS_PIN_SINCE


async def inspect(request: web.Request) -> web.Response:
    """Looks an image up in its registry, and returns its digest and platforms."""
    # Its HTTP library takes long to import, and nodes without an engine never need it.
    from swarmlet.registry.distribution import Credentials, RegistryError, RegistryUnreachable, look_up

    name = request.match_info["name"]
    try:
        reference = ImageReference.parse(name)
    except ValueError:
        raise InvalidArgument(f"invalid reference format: {name}") from None
    login = Credentials.from_header(registry_auth(request))
    if node_of(request).info().runtime != "docker":
        return refusal(501, "no registry is asked: tasks of this node run as programs, whatever their image")
    try:
        manifest = await asyncio.to_thread(look_up, reference, login)
    except RegistryError as error:
        return refusal(503 if isinstance(error, RegistryUnreachable) else 404, str(error))
    return json_response(
        {
            "Descriptor": {
                "mediaType": manifest.media_type,
                "digest": manifest.digest,
                "size": manifest.size_bytes,
            },
            "Platforms": [
                {"os": os, "architecture": architecture} for os, architecture in manifest.platforms
            ],
        }
    )


async def prune(request: web.Request) -> web.StreamResponse:
    """Lets the engine prune its images, except those that services need."""
    engine = engine_of(request, "images")
    dangling = (
        value for filter_ in filters_of(request) if filter_.key == "dangling" for value in filter_.values
    )
    async with node_of(request).protect_images(with_tagged=not all(map(is_true, dangling))):
        return await pass_on(request, engine)


ROUTES = (("GET", "/distribution/{name:.+}/json", inspect), ("POST", "/images/prune", prune))
