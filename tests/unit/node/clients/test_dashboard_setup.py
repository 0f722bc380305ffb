"""The certificate and the names that the dashboard is served with."""

import asyncio
import ssl
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.ca.root import RootCA
from swarmlet.node.clients import dashboard_setup
from swarmlet.node.config import DaemonConfig
from tests.builders import a_cluster, make_store

ROOT = RootCA.create(datetime.now(UTC))


@dataclass
class Owner:
    swarm: Any = None
    hostname: str = "one"
    address: str = "192.0.2.7"

    def info(self) -> pb.SwarmInfoResponse:
        asyncio.get_running_loop()  # The daemon's needs it too.
        return pb.SwarmInfoResponse(node_addr=self.address)


def a_manager(root: RootCA = ROOT) -> Any:
    cluster = a_cluster()
    cluster.root_ca.certificate_pem, cluster.root_ca.private_key_pem = (
        root.certificate_pem,
        root.private_key_pem,
    )
    return SimpleNamespace(manager=SimpleNamespace(store=make_store(cluster)))


@pytest.fixture
def config(tmp_path: Path) -> DaemonConfig:
    return DaemonConfig(
        state_dir=tmp_path, socket=tmp_path / "socket", dashboard_names=("swarm.example.com",)
    )


def names_in(chain_pem: bytes, directory: Path) -> set[str]:
    file = directory / "shown.pem"
    file.write_bytes(chain_pem)
    found: Any = ssl._ssl._test_decode_cert(str(file))  # type: ignore[attr-defined]
    return {name for _, name in found["subjectAltName"]}


async def test_the_swarm_ca_signs_one_certificate_for_all_names_and_again_after_a_rotation(
    config: DaemonConfig, tmp_path: Path
) -> None:
    owner = Owner()
    current = dashboard_setup._certificate_provider(config, owner, config.dashboard_names)
    assert (await current()).is_provisional
    assert await current() is await current()

    owner.swarm = a_manager()
    found = await current()

    assert not found.is_provisional
    assert found.chain_pem.endswith(ROOT.certificate_pem)
    assert {"one", "localhost", "192.0.2.7", "swarm.example.com"} <= names_in(found.chain_pem, tmp_path)
    assert await current() is found

    rotated = RootCA.create(datetime.now(UTC))
    owner.swarm = a_manager(rotated)
    assert (await current()).chain_pem.endswith(rotated.certificate_pem)


async def test_the_certificate_names_the_new_address_of_a_manager_that_has_moved(
    config: DaemonConfig, tmp_path: Path
) -> None:
    owner = Owner(a_manager())
    current = dashboard_setup._certificate_provider(config, owner, config.dashboard_names)
    before = await current()
    owner.swarm, owner.address = None, ""
    assert await current() is before

    owner.swarm, owner.address = a_manager(), "192.0.2.8"

    assert "192.0.2.8" in names_in((await current()).chain_pem, tmp_path)


async def test_a_user_supplied_certificate_is_served_and_its_names_are_accepted(
    config: DaemonConfig, tmp_path: Path
) -> None:
    certificate, key = ROOT.sign_pages(["pages.example.com"], datetime.now(UTC))
    file = tmp_path / "own.pem"
    file.write_bytes(certificate + key)
    config = replace(config, dashboard_cert=file)

    dashboard = dashboard_setup.make_dashboard(config, Owner())

    assert dashboard._names == ("one", "swarm.example.com", "pages.example.com")
    assert (await dashboard_setup._certificate_provider(config, Owner(), ())()).chain_pem == certificate + key


def test_a_missing_or_invalid_certificate_file_keeps_the_daemon_from_starting(
    config: DaemonConfig, tmp_path: Path
) -> None:
    (tmp_path / "text").write_text("hello")
    for name, output in (("none", "cannot read"), ("text", "has no certificate with a server's names")):
        with pytest.raises(FailedPrecondition, match=output):
            dashboard_setup.make_dashboard(replace(config, dashboard_cert=tmp_path / name), Owner())


def test_a_dashboard_name_that_is_not_in_punycode_is_refused(config: DaemonConfig) -> None:
    with pytest.raises(InvalidArgument, match="as browsers send it: xn--bcher-kva"):
        dashboard_setup.make_dashboard(replace(config, dashboard_names=("bücher.example",)), Owner())


def test_managers_share_a_dashboard_key_and_other_nodes_have_none(config: DaemonConfig) -> None:
    one, two = (dashboard_setup.make_dashboard(config, Owner(a_manager())) for _ in range(2))

    assert one._shared_key() == two._shared_key() != b""
    assert dashboard_setup.make_dashboard(config, Owner())._shared_key() == b""
