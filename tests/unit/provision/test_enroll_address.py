"""The first host of a swarm has several addresses."""

from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.errors import DaemonError
from swarmlet.control.serving.grpc import reporting_errors
from swarmlet.node.host import advertise
from swarmlet.provision.enroll import _with_address
from tests.unit.cli import fakes


def test_the_ssh_address_is_advertised_only_if_the_host_has_several_addresses(tmp_path, monkeypatch):
    async def init(self, request, context):
        async with reporting_errors(context):
            advertise.advertise_address(request.advertise_addr, "0.0.0.0:2377")
        return pb.SwarmInitResponse()

    monkeypatch.setattr(fakes._Servicer, "Init", init)
    addresses = []
    monkeypatch.setattr(advertise, "_host_addresses", lambda: addresses)
    host = SimpleNamespace(login=SimpleNamespace(address="10.0.1.3"), say=print)
    daemon, request = fakes.FakeDaemon(tmp_path / "s.sock"), pb.SwarmInitRequest()

    with fakes.serving(daemon):
        client = Client(str(daemon.socket), 30, is_patient=False, stale=False, answer_bytes_max=None)
        with pytest.raises(DaemonError, match="could not find"):
            _with_address(host, request, lambda: client.once(client.local.Init, request))
        addresses += [("eth0", "10.0.0.3"), ("eth1", "10.0.1.3")]
        _with_address(host, request, lambda: client.once(client.local.Init, request))

    assert request.advertise_addr == "10.0.1.3"
