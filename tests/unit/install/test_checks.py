"""What the installer and the daemon say of engines that they cannot fully use."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.install import checks
from swarmlet.install.host import DaemonFlags
from swarmlet.install.services import Systemd
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host.runtimes import decide, describe_choice
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.mockengine import mock_engine

FLAGS = DaemonFlags((), Path("/run/swarmlet/swarmlet.sock"), "", "swarmlet", Path("/state"), "auto", "")
PODMAN = {"ApiVersion": "1.44", "Components": [{"Name": "Podman Engine"}]}
UNSUPPORTED = [({"BuildahVersion": "1.39"}, "Podman"), ({"SecurityOptions": ["name=rootless"]}, "rootless")]


@pytest.fixture
def engine(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "ENGINE_SETTINGS", tmp_path / "daemon.json")
    with mock_engine(tmp_path / "d.sock") as engine:
        yield engine


@pytest.mark.parametrize(("info", "name"), UNSUPPORTED)
def test_an_unsupported_engine_is_refused_by_name_unless_explicitly_requested(engine, info, name):
    engine.info.update(info)
    config = DaemonConfig(Path("/state"), Path("/socket"), docker_host=engine.url)

    with pytest.raises(FailedPrecondition, match=f"the engine is {name}"):
        checks.check_engine(FLAGS, engine.url)
    with pytest.raises(FailedPrecondition, match=f"the engine is {name}"):
        asyncio.run(decide(config))
    assert name in checks.check_engine(replace(FLAGS, runtime="docker"), engine.url).warnings[0]
    assert name in describe_choice(asyncio.run(decide(replace(config, runtime="docker"))))


@pytest.mark.parametrize("can_limit", [True, False])
async def test_an_engine_that_cannot_limit_memory_is_warned_of_and_described(engine, can_limit):
    engine.info["MemoryLimit"] = can_limit
    runtime = DockerRuntime(engine.url, owner="node", hostname="pi")

    found = await asyncio.to_thread(checks.check_engine, FLAGS, engine.url)
    try:
        description = await runtime.describe()
    finally:
        await runtime.close()

    assert any("cgroup_enable=memory" in warning for warning in found.warnings) != can_limit
    assert description.engine.ignores_memory_limits != can_limit


@pytest.mark.parametrize(
    ("version", "is_warned"), [("20.10.24+dfsg1", True), ("23.0.0", False), ("29.7.2", False), ("dev", False)]
)
def test_an_engine_that_cannot_pull_zstd_is_only_warned_of(engine, version, is_warned):
    engine.info["ServerVersion"] = version

    warnings = checks.check_engine(FLAGS, engine.url).warnings

    assert ["zstd" in warning and "Debian 13" in warning for warning in warnings] == [True] * is_warned


def kernel_warnings(monkeypatch, programs, missing_module=""):
    with monkeypatch.context() as patch:
        patch.setattr(Path, "is_dir", lambda _: True)
        patch.setattr(Path, "exists", lambda _: False)
        patch.setattr(checks.host, "succeeds", lambda *words: words[-1] != missing_module)
        patch.setattr(checks, "_is_installed", lambda name: name in programs)
        return checks.check_kernel()


def test_a_host_that_meets_all_requirements_gets_no_warning(monkeypatch):
    assert kernel_warnings(monkeypatch, {"nft", "dnf"}) == []


@pytest.mark.parametrize(
    ("programs", "ending"),
    [
        ({"iptables", "dnf"}, 'IPv6 service addresses: run "dnf install nftables"'),
        ({"iptables", "apt-get"}, 'IPv6 service addresses: run "apt-get install nftables"'),
        (set(), "will not work: install the package nftables"),
    ],
)
def test_missing_nftables_is_named_with_the_hosts_package_manager(monkeypatch, programs, ending):
    (warning,) = kernel_warnings(monkeypatch, programs)

    assert warning.endswith(ending)


@pytest.mark.parametrize("package_manager", ["dnf", "apt-get"])
def test_missing_br_netfilter_is_reported_with_its_package_only_where_that_exists(
    monkeypatch, package_manager
):
    (warning,) = kernel_warnings(monkeypatch, {"nft", package_manager}, "br_netfilter")

    assert "no module br_netfilter" in warning
    assert ("kernel-modules-extra" in warning) is (package_manager == "dnf")


def test_docker_from_snap_is_refused_unless_the_host_is_already_a_node(engine, tmp_path):
    engine.info["DockerRootDir"] = "/var/snap/docker/common/var-lib-docker"
    flags = replace(FLAGS, state_dir=tmp_path)

    with pytest.raises(FailedPrecondition, match="snap remove docker"):
        checks.check_engine(flags, engine.url)

    (tmp_path / "node.json").touch()
    assert "snap remove docker" in checks.check_engine(flags, engine.url).warnings[0]


def test_podman_is_also_detected_from_its_version_response(engine):
    engine.answers["GET /version"] = lambda request: request.say(200, PODMAN)

    with pytest.raises(FailedPrecondition, match="the engine is Podman"):
        checks.check_engine(FLAGS, engine.url)


@pytest.mark.parametrize(("info", "name"), UNSUPPORTED)
async def test_a_node_on_an_unsupported_engine_offers_no_overlays_and_says_why(engine, info, name):
    engine.info.update(info)
    runtime = DockerRuntime(engine.url, owner="node", hostname="host")
    runtime.set_overlay_support("", "ipvs", "")

    described = await runtime.describe()
    await runtime.close()

    assert name in described.engine.without_overlays
    assert "overlay" not in [plugin.name for plugin in described.engine.plugins]


def test_only_an_engine_with_the_backend_nftables_needs_forwarding_turned_on(engine):
    engine.info["ServerVersion"] = "28.5.2"
    assert checks.check_engine(FLAGS, engine.url) == checks.Engine(engine.info)

    checks.ENGINE_SETTINGS.write_text('{"firewall-backend": "nftables"}')
    assert checks.check_engine(FLAGS, engine.url).needs_forwarding

    checks.ENGINE_SETTINGS.unlink()
    engine.info["FirewallBackend"] = {"Driver": "nftables+firewalld"}
    assert checks.check_engine(FLAGS, engine.url).needs_forwarding


def test_the_check_for_moving_an_engine_fails_while_it_is_in_a_docker_swarm(engine):
    engine.info["Swarm"] = {"LocalNodeState": "active"}

    with pytest.raises(FailedPrecondition, match="docker swarm leave"):
        checks.check_engine_can_move(FLAGS, checks.check_engine(FLAGS, engine.url))


def test_the_systemd_socket_listens_only_on_addresses_in_the_daemons_flags():
    files = Systemd().files(replace(FLAGS, socket=Path("/run/a.sock"), docker_socket="none"), as_docker=False)

    lines = files[Path("/etc/systemd/system/swarmlet.socket")].splitlines()
    assert [line for line in lines if line.startswith("Listen")] == ["ListenStream=/run/a.sock"]


def test_the_daemon_stops_before_wireguard_and_tailscale():
    files = Systemd().files(FLAGS, as_docker=False)

    (drop_in,) = (path for path in Systemd.paths if path.parent.name == "wg-quick@.service.d")
    assert "\nBefore=swarmlet.service\n" in files[drop_in]
    assert "\nAfter=tailscaled.service\n" in files[Path("/etc/systemd/system/swarmlet.service")]
