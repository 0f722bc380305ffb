import json
from collections.abc import AsyncIterator, Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.network.plugin.server import IPAM_DRIVER, DockerPlugin

ENDPOINT = {
    "NetworkID": "n1",
    "EndpointID": "e1",
    "Interface": {"Address": "10.9.1.5/24", "MacAddress": ""},
    "Options": {"swarmlet.task": "t1", "com.docker.network.portmap": []},
}


class Host:
    """Says what it was asked."""

    def __init__(self) -> None:
        self.calls: list[tuple[object, ...]] = []

    async def network_created(self, engine_network: str, options: Mapping[str, str]) -> None:
        self.calls.append(("network", engine_network, dict(options)))

    async def network_removed(self, engine_network: str) -> None:
        self.calls.append(("network gone", engine_network))

    async def attach(
        self,
        engine_network: str,
        endpoint: str,
        address: IPv4Interface,
        options: Mapping[str, str],
        address6: IPv6Interface | None = None,
    ) -> str:
        addresses = " ".join(str(each) for each in (address, address6) if each)
        self.calls.append(("attach", engine_network, endpoint, addresses, dict(options)))
        return "02:42:0a:09:01:05"

    async def join(self, endpoint: str, sandbox: Path) -> str:
        if endpoint == "broken":
            raise RuntimeError("a defect")
        if endpoint != "e1":
            raise NotFound(f"endpoint {endpoint} was not created")
        self.calls.append(("join", endpoint, sandbox))
        return "swl1"

    def other_subnets(self, endpoint: str) -> list[IPv4Network]:
        return [IPv4Network("10.9.2.0/24")]

    async def leave(self, endpoint: str) -> None:
        self.calls.append(("leave", endpoint))

    async def detach(self, endpoint: str) -> None:
        self.calls.append(("detach", endpoint))

    async def choose_address(self, network_id: str, *, ipv6: bool) -> str:
        if network_id != "abc":
            raise OSError("disk full")
        return "fd00::5/64" if ipv6 else "10.9.1.5/24"

    async def address_released(self, network_id: str, ip: str) -> None:
        self.calls.append(("released", network_id, ip))


class Engine:
    """Speaks to the plugin as an engine does."""

    def __init__(self, path: Path, host: Host) -> None:
        self.path = path
        self.host = host

    async def call(self, name: str, arguments: object) -> Any:
        return await self.post(name, json.dumps(arguments).encode())

    async def post(self, name: str, body: bytes, method: str = "POST") -> Any:
        connector = aiohttp.UnixConnector(str(self.path))
        async with (
            aiohttp.ClientSession(connector=connector) as session,
            session.request(method, f"http://plugin/{name}", data=body) as response,
        ):
            return json.loads(await response.read())


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[Engine]:
    host = Host()
    plugin = DockerPlugin(host, name="swarmlet", directory=tmp_path)
    await plugin.start()
    yield Engine(tmp_path / "swarmlet.sock", host)
    await plugin.close()


async def test_the_plugin_announces_itself_as_a_network_driver(engine: Engine) -> None:
    assert await engine.post("Plugin.Activate", b"") == {"Implements": ["NetworkDriver"]}
    assert (await engine.post("NetworkDriver.GetCapabilities", b""))["Scope"] == "local"


async def test_create_network_passes_the_generic_options_to_the_driver(engine: Engine) -> None:
    options = {
        "com.docker.network.generic": {"swarmlet.network": "abc"},
        "com.docker.network.enable_ipv6": False,
    }

    response = await engine.call("NetworkDriver.CreateNetwork", {"NetworkID": "n1", "Options": options})

    assert response == {}
    assert engine.host.calls == [("network", "n1", {"swarmlet.network": "abc"})]


async def test_create_endpoint_returns_the_mac_address_unless_the_engine_supplied_it(engine: Engine) -> None:
    chosen = {**ENDPOINT, "Interface": {"Address": "10.9.1.5/24", "MacAddress": "02:42:0a:09:01:05"}}

    given = await engine.call("NetworkDriver.CreateEndpoint", ENDPOINT)
    kept = await engine.call("NetworkDriver.CreateEndpoint", chosen)

    assert given == {"Interface": {"MacAddress": "02:42:0a:09:01:05"}}
    assert kept == {"Interface": {}}
    assert engine.host.calls[0] == ("attach", "n1", "e1", "10.9.1.5/24", {"swarmlet.task": "t1"})


async def test_a_mac_address_that_differs_from_the_derived_one_is_refused(engine: Engine) -> None:
    chosen = {**ENDPOINT, "Interface": {"Address": "10.9.1.5/24", "MacAddress": "02:42:00:00:00:01"}}

    response = await engine.call("NetworkDriver.CreateEndpoint", chosen)

    assert 'leave out "--mac-address"' in response.get("Err", "")
    assert engine.host.calls == []


async def test_an_endpoint_may_have_an_ipv6_address_too(engine: Engine) -> None:
    interface = {"Address": "10.9.1.5/24", "AddressIPv6": "fd00:9::5/64", "MacAddress": ""}

    given = await engine.call("NetworkDriver.CreateEndpoint", {**ENDPOINT, "Interface": interface})

    assert given == {"Interface": {"MacAddress": "02:42:0a:09:01:05"}}
    assert engine.host.calls[0][3] == "10.9.1.5/24 fd00:9::5/64"


@pytest.mark.parametrize("address", ["10.9.1.5/24", "fd00::1/129", "x", {"a": 1}])
async def test_an_endpoint_with_an_invalid_ipv6_address_is_refused(engine: Engine, address: object) -> None:
    interface = {"Address": "10.9.1.5/24", "AddressIPv6": address}

    assert "Err" in await engine.call("NetworkDriver.CreateEndpoint", {**ENDPOINT, "Interface": interface})


async def test_join_names_the_interface_and_the_other_subnets_but_no_gateway(engine: Engine) -> None:
    response = await engine.call(
        "NetworkDriver.Join", {"EndpointID": "e1", "SandboxKey": "/run/docker/netns/x"}
    )

    assert response == {
        "InterfaceName": {"SrcName": "swl1", "DstPrefix": "eth"},
        "StaticRoutes": [{"Destination": "10.9.2.0/24", "RouteType": 1}],
    }


async def test_a_driver_error_is_returned_to_the_engine(engine: Engine) -> None:
    response = await engine.call("NetworkDriver.Join", {"EndpointID": "e9", "SandboxKey": "/x"})

    assert response == {"Err": "endpoint e9 was not created"}


async def test_an_unexpected_exception_fails_only_its_own_call(engine: Engine) -> None:
    assert (
        "a defect"
        in (await engine.call("NetworkDriver.Join", {"EndpointID": "broken", "SandboxKey": "/x"}))["Err"]
    )
    assert await engine.call("NetworkDriver.Leave", {"EndpointID": "e1"}) == {}


@pytest.mark.integration
@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b'"x"',
        b"{}",
        b'{"EndpointID": 7}',
        b'{"EndpointID": ""}',
        b"\xff\x00",
        b"[" * 90_000,
    ],
)
async def test_garbage_is_refused_and_does_no_harm(engine: Engine, body: bytes) -> None:
    for call in ("CreateNetwork", "DeleteNetwork", "CreateEndpoint", "DeleteEndpoint", "Join", "Leave"):
        assert "Err" in await engine.post(f"NetworkDriver.{call}", body)

    assert engine.host.calls == []


@pytest.mark.parametrize("address", ["", "10.9.1.5/99", "fd00::1/64", "x", None, {"a": 1}])
async def test_an_endpoint_without_a_proper_address_is_refused(engine: Engine, address: object) -> None:
    response = await engine.call(
        "NetworkDriver.CreateEndpoint", {**ENDPOINT, "Interface": {"Address": address}}
    )

    assert "Err" in response
    assert engine.host.calls == []


async def test_unknown_calls_get_an_empty_response(engine: Engine) -> None:
    assert await engine.post("NetworkDriver.ProgramExternalConnectivity", b"{}") == {}
    assert await engine.post("../../etc/passwd", b"", method="GET") == {}


async def test_a_second_daemon_is_refused(engine: Engine) -> None:
    second = DockerPlugin(Host(), name="swarmlet", directory=engine.path.parent)

    with pytest.raises(FailedPrecondition, match="another swarmlet daemon"):
        await second.start()

    await second.close()
    assert await engine.post("NetworkDriver.EndpointOperInfo", b"{}") == {"Value": {}}


async def test_a_socket_that_was_removed_is_made_again(tmp_path: Path) -> None:
    plugin = DockerPlugin(Host(), name="swarmlet", directory=tmp_path)
    await plugin.start()
    engine = Engine(tmp_path / "swarmlet.sock", Host())
    engine.path.unlink()

    await plugin.ensure_socket()

    assert await engine.post("Plugin.Activate", b"") == {"Implements": ["NetworkDriver"]}
    await plugin.close()


async def test_a_new_daemon_takes_over_the_plugin_socket(tmp_path: Path) -> None:
    first, second = (DockerPlugin(Host(), name="swarmlet", directory=tmp_path) for _ in range(2))
    await first.start()
    await first.close()
    # As after a kill: the file is there, and nobody listens.
    (tmp_path / "swarmlet.sock").touch()

    await second.start()

    assert await Engine(tmp_path / "swarmlet.sock", Host()).post("Plugin.Activate", b"")
    await second.close()


@pytest.fixture
async def ipam(tmp_path: Path) -> AsyncIterator[Engine]:
    host = Host()
    plugin = DockerPlugin(host, name="ipam", kind=IPAM_DRIVER, directory=tmp_path)
    await plugin.start()
    yield Engine(tmp_path / "ipam.sock", host)
    await plugin.close()


@pytest.mark.parametrize(
    ("subnet", "chosen", "own"),
    [("10.9.1.0/24", "10.9.1.5/24", "10.9.1.1"), ("fd00::/64", "fd00::5/64", "fd00::1")],
)
async def test_the_daemon_chooses_an_address_unless_the_engine_names_one(
    ipam: Engine, subnet: str, chosen: str, own: str
) -> None:
    pool = await ipam.call("IpamDriver.RequestPool", {"Pool": subnet, "Options": {"swarmlet.network": "abc"}})
    named = {"PoolID": pool["PoolID"], "Address": own}

    assert pool["Pool"] == subnet
    assert await ipam.call("IpamDriver.RequestAddress", {**named, "Address": ""}) == {"Address": chosen}
    assert await ipam.call("IpamDriver.RequestAddress", named) == {"Address": f"{own}/{subnet[-2:]}"}
    assert await ipam.call("IpamDriver.ReleaseAddress", named) == {}
    assert ipam.host.calls == [("released", "abc", own)]


async def test_the_ipam_driver_returns_errors_in_the_format_that_the_engine_expects(ipam: Engine) -> None:
    foreign = await ipam.call("IpamDriver.RequestPool", {"Pool": "10.9.1.0/24", "Options": None})
    failed = await ipam.call("IpamDriver.RequestAddress", {"PoolID": "other/10.9.1.0/24"})

    assert foreign == {"Error": "this IPAM driver is only for the networks of the swarm"}
    assert failed == {"Error": "swarmlet: disk full"}


async def test_a_directory_that_cannot_be_created_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()

    with pytest.raises(FailedPrecondition, match=r"cannot serve the engine's plugins in .*file/plugins"):
        await DockerPlugin(Host(), name="swarmlet", directory=tmp_path / "file/plugins").start()


async def test_only_the_daemon_that_serves_the_ipam_driver_removes_its_socket(tmp_path: Path) -> None:
    first, second = (
        DockerPlugin(Host(), name="ipam", kind=IPAM_DRIVER, directory=tmp_path) for _ in range(2)
    )
    await first.start()

    with pytest.raises(FailedPrecondition, match="another swarmlet daemon"):
        await second.start()
    assert (tmp_path / "ipam.sock").exists()

    await first.close()
    assert not (tmp_path / "ipam.sock").exists()
