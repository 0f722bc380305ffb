"""The engine's network driver and IPAM driver, served by the daemon in the engine's plugin directory.

Translates Docker's plugin protocol (libnetwork's remote drivers) into calls of an `OverlayDriver`. The engine
is the only intended client; anything else gets an error and does no harm.

Nothing here may ask the engine anything: it holds its locks while it waits for an answer.
"""

import asyncio
import fcntl
import ipaddress
import json
import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import structlog
from aiohttp import web

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, SwarmletError, Unavailable
from swarmlet.api.networks import ENGINE_NETWORK_OPTION
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.plugin.driver import OverlayDriver
from swarmlet.transport.http import HttpServer, Response

DIRECTORY = Path("/run/docker/plugins")
NETWORK_DRIVER, IPAM_DRIVER = "NetworkDriver", "IpamDriver"
_CONTENT_TYPE = "application/vnd.docker.plugins.v1.2+json"
_GENERIC_OPTIONS = "com.docker.network.generic"
_CONSTANT_RESPONSES: Mapping[str, Mapping[str, Any]] = {
    "IpamDriver.GetDefaultAddressSpaces": {
        "LocalDefaultAddressSpace": "local",
        "GlobalDefaultAddressSpace": "global",
    },
    "NetworkDriver.GetCapabilities": {"Scope": "local", "ConnectivityScope": "global"},
    "NetworkDriver.EndpointOperInfo": {"Value": {}},
}
_REQUEST_BYTES_MAX = 1 << 20
_CONNECTION_SECONDS = 30.0
"""After this time the engine gives up, and undoes what it had begun."""
_CALL_TIMEOUT_SECONDS = 25.0

_CLOSE_TIMEOUT_SECONDS = 0.5

type Json = Mapping[str, Any]

_CONNECTED_ROUTE = 1
"""The engine's type for a route without a next hop. All subnets of an overlay share one link."""

log = structlog.get_logger(__name__)


class DockerPlugin:
    """Serves one Docker plugin on a Unix socket. Call `start`, then `close`, from one event loop."""

    def __init__(
        self, driver: OverlayDriver, *, name: str, kind: str = NETWORK_DRIVER, directory: Path = DIRECTORY
    ) -> None:
        """`name`: how the engine's networks refer to the driver. Each kind has its own: an engine that is
        running remembers which kinds a plugin had before the daemon was upgraded."""
        self._kind = kind
        self._driver = driver
        self._path = directory / f"{name}.sock"
        self._lock_path = directory / f"{name}.lock"
        self._lock = -1
        self._http = HttpServer(
            self._serve, timeout_seconds=_CONNECTION_SECONDS, body_bytes_max=_REQUEST_BYTES_MAX
        )
        self._server: asyncio.Server | None = None
        self._inode = 0
        self._calls: dict[str, Callable[[Json], Awaitable[Json | None]]] = {
            "NetworkDriver.CreateNetwork": self._create_network,
            "NetworkDriver.DeleteNetwork": lambda body: driver.network_removed(
                _required_string(body, "NetworkID")
            ),
            "NetworkDriver.CreateEndpoint": self._create_endpoint,
            "NetworkDriver.DeleteEndpoint": lambda body: driver.detach(_required_string(body, "EndpointID")),
            "NetworkDriver.Join": self._join,
            "NetworkDriver.Leave": lambda body: driver.leave(_required_string(body, "EndpointID")),
            "IpamDriver.RequestPool": self._request_pool,
            "IpamDriver.RequestAddress": self._request_address,
            "IpamDriver.ReleaseAddress": self._release_address,
        }

    async def start(self) -> None:
        """Starts serving the plugin.

        Raises FailedPrecondition when another daemon serves this engine, or it cannot be served.
        """
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._lock = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            await self.close()
            raise FailedPrecondition(
                f"another swarmlet daemon serves the networks of this engine ({self._lock_path} is locked)"
            ) from None
        except OSError as error:
            raise FailedPrecondition(
                f"cannot serve the engine's plugins in {self._path.parent}: {error.strerror}"
            ) from error
        await self._listen()

    async def ensure_socket(self) -> None:
        """Makes the socket again if it was removed."""
        try:
            is_ours = self._path.stat().st_ino == self._inode
        except OSError:
            is_ours = False
        if not is_ours:
            log.warning("the plugin's socket was removed; making it again", path=str(self._path))
            await self._stop_listening()
            self._path.parent.mkdir(parents=True, exist_ok=True)
            await self._listen()

    async def close(self) -> None:
        """Stops serving.

        May be called repeatedly, or without `start`. The engine's calls fail until the next start.
        """
        await self._stop_listening()
        if self._inode and self._kind == IPAM_DRIVER:
            # An engine that starts would wait for a socket that refuses; see `ipam.install_spec`.
            self._inode = 0
            self._path.unlink(missing_ok=True)
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    async def _listen(self) -> None:
        self._path.unlink(missing_ok=True)
        try:
            loop = asyncio.get_running_loop()
            self._server = await loop.create_unix_server(self._http.protocol, self._path)
            self._path.chmod(0o600)
        except OSError as error:
            raise FailedPrecondition(f"cannot listen on {self._path}: {error.strerror}") from error
        self._inode = self._path.stat().st_ino

    async def _stop_listening(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            server.close()
            await self._http.stop(grace_seconds=_CLOSE_TIMEOUT_SECONDS)

    async def _serve(self, request: web.BaseRequest, body: bytes) -> Response:
        """Handles one HTTP request of the engine. Errors go in the JSON body, with status 200."""
        call = request.path.removeprefix("/")
        try:
            response = await self._respond(call, body)
        except SwarmletError as error:
            response = {"Err": error.message}
        except OSError as error:
            log.warning("a call from the engine failed", call=call, error=str(error))
            response = {"Err": f"swarmlet: {error}"}
        except Exception as error:
            log.exception("a call from the engine failed", call=call)
            response = {"Err": f"swarmlet: {error!r}"}
        if "Err" in response and self._kind == IPAM_DRIVER:
            response = {"Error": response["Err"]}
        return 200, {"Content-Type": _CONTENT_TYPE}, json.dumps(response).encode()

    async def _respond(self, call: str, body: bytes) -> Json:
        """Parses the call's JSON arguments, and runs its handler with a timeout."""
        if call == "Plugin.Activate":
            return {"Implements": [self._kind]}
        handle = self._calls.get(call)
        if handle is None:
            # Discovery, external connectivity, releases: there is nothing to do.
            return _CONSTANT_RESPONSES.get(call, {})
        if not body:
            # The engine repeats a call without its body if the connection broke.
            raise InvalidArgument(f"{call} has no arguments; try again")
        try:
            arguments = json.loads(body)
        except ValueError:
            raise InvalidArgument(f"the arguments of {call} are not JSON") from None
        if not isinstance(arguments, dict):
            raise InvalidArgument(f"the arguments of {call} are not a JSON object")
        try:
            async with asyncio.timeout(_CALL_TIMEOUT_SECONDS):
                return await handle(arguments) or {}
        except TimeoutError:
            raise Unavailable(f"{call} took longer than {_CALL_TIMEOUT_SECONDS:.0f} s; try again") from None

    async def _create_network(self, arguments: Json) -> None:
        generic = _object_or_empty(arguments, "Options").get(_GENERIC_OPTIONS)
        await self._driver.network_created(_required_string(arguments, "NetworkID"), _string_entries(generic))

    async def _create_endpoint(self, arguments: Json) -> Json:
        interface = _object_or_empty(arguments, "Interface")
        address = _parse_address(interface.get("Address"), ipaddress.IPv4Interface)
        text6 = interface.get("AddressIPv6")
        address6 = _parse_address(text6, ipaddress.IPv6Interface) if text6 else None
        chosen = interface.get("MacAddress")
        if chosen and chosen != mac_of(address.ip):
            # It would be cut off: other containers send to the MAC address that follows from the IP address.
            raise InvalidArgument(
                f"a container at {address.ip} has the hardware address {mac_of(address.ip)} on a cluster "
                f'network, not {chosen}: leave out "--mac-address"'
            )
        network, endpoint = (
            _required_string(arguments, "NetworkID"),
            _required_string(arguments, "EndpointID"),
        )
        options = _string_entries(arguments.get("Options"))
        mac = await self._driver.attach(network, endpoint, address, options, address6)
        # A value that the engine has set must not be returned to it.
        return {"Interface": {} if chosen else {"MacAddress": mac}}

    async def _join(self, arguments: Json) -> Json:
        sandbox = Path(_required_string(arguments, "SandboxKey"))
        endpoint = _required_string(arguments, "EndpointID")
        interface = await self._driver.join(endpoint, sandbox)
        routes = [
            {"Destination": str(subnet), "RouteType": _CONNECTED_ROUTE}
            for subnet in self._driver.other_subnets(endpoint)
        ]
        # Without a gateway: the engine adds its own bridge for everything outside of the cluster.
        return {"InterfaceName": {"SrcName": interface, "DstPrefix": "eth"}, "StaticRoutes": routes}

    async def _request_pool(self, arguments: Json) -> Json:
        """Handles RequestPool. The pool's id holds all that later calls need."""
        network_id = _string_entries(arguments.get("Options")).get(ENGINE_NETWORK_OPTION)
        if not network_id:
            raise InvalidArgument("this IPAM driver is only for the networks of the swarm")
        subnet = _required_string(arguments, "Pool")
        return {"PoolID": f"{network_id}/{subnet}", "Pool": subnet}

    async def _request_address(self, arguments: Json) -> Json:
        network_id, _, subnet = _required_string(arguments, "PoolID").partition("/")
        if arguments.get("Address"):
            return {"Address": f"{_required_string(arguments, 'Address')}/{subnet.partition('/')[2]}"}
        return {"Address": await self._driver.choose_address(network_id, ipv6=":" in subnet)}

    async def _release_address(self, arguments: Json) -> None:
        network_id = _required_string(arguments, "PoolID").partition("/")[0]
        await self._driver.address_released(network_id, _required_string(arguments, "Address"))


def _required_string(arguments: Json, name: str) -> str:
    value = arguments.get(name)
    if not isinstance(value, str) or not value:
        raise InvalidArgument(f"{name} is missing")
    return value


def _object_or_empty(arguments: Json, name: str) -> Json:
    value = arguments.get(name)
    return value if isinstance(value, dict) else {}


def _string_entries(value: object) -> dict[str, str]:
    """Returns the entries of a JSON object whose values are strings; empty for anything but an object."""
    if not isinstance(value, dict):
        return {}
    return {key: item for key, item in value.items() if isinstance(item, str)}


def _parse_address[T: (ipaddress.IPv4Interface, ipaddress.IPv6Interface)](value: object, kind: type[T]) -> T:
    try:
        return kind(str(value))
    except ValueError:
        raise InvalidArgument(f"{value!r} is not an address with a prefix length") from None
