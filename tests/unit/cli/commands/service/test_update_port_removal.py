"""`service update --publish-rm` removes exactly the named ports."""

import pytest

from swarmlet.api import pb
from swarmlet.api.ports import parse_port
from tests.unit.cli.fakes import FakeDaemon

PUBLISHED = (
    "8080:80",
    "8443:80",
    "8053:53/udp",
    "mode=host,published=8090,target=80",
    "mode=host,published=8081,target=81",
    "90",
)


def publish(daemon: FakeDaemon, *texts: str) -> None:
    """The cluster has chosen 30000 where no number was asked for."""
    spec = pb.ServiceSpec(name="web")
    spec.endpoint_spec.ports.extend(port for text in texts for port in parse_port(text))
    endpoint = pb.Endpoint(spec=spec.endpoint_spec, ports=spec.endpoint_spec.ports)
    for port in endpoint.ports:
        port.published_port = port.published_port or 30000
    daemon.services["web"] = pb.Service(id="web", spec=spec, endpoint=endpoint, version=pb.Version(index=1))


@pytest.mark.parametrize(
    ("named", "gone"),
    [
        ("8443:80", ["8443:80"]),
        ("80", ["8080:80", "8443:80", "mode=host,published=8090,target=80"]),
        ("81", ["mode=host,published=8081,target=81"]),
        ("8081:81", ["mode=host,published=8081,target=81"]),
        ("53/udp", ["8053:53/udp"]),
        ("mode=ingress,target=80", ["8080:80", "8443:80"]),
        ("mode=host,published=8090,target=80", ["mode=host,published=8090,target=80"]),
        ("30000:90", ["90"]),
        ("8443", ["8443:80"]),
    ],
)
def test_a_published_port_is_removed_by_the_form_given_in_the_flag(
    daemon: FakeDaemon, named: str, gone: list[str]
) -> None:
    publish(daemon, *PUBLISHED)

    result = daemon.run("service", "update", "-d", "--publish-rm", named, "web")

    assert result.exit_code == 0, result.output
    left = daemon.asked(pb.UpdateServiceRequest)[-1].spec.endpoint_spec.ports
    expected = [port for text in PUBLISHED if text not in gone for port in parse_port(text)]
    assert sorted(map(str, left)) == sorted(map(str, expected))


@pytest.mark.parametrize(
    "named", ["9999", "8080:81", "53", "mode=host,target=53,protocol=udp", "8080-8082:80"]
)
def test_a_port_that_is_not_published_cannot_be_removed(daemon: FakeDaemon, named: str) -> None:
    publish(daemon, "8080:80", "8053:53/udp", "mode=host,published=8090,target=80")

    result = daemon.run("service", "update", "-d", "--publish-rm", named, "web")

    reported = "the service publishes *:8080->80/tcp, *:8053->53/udp, *:8090->80/tcp (host)"
    assert f"port {named} is not published; {reported}" in result.stderr
    assert result.exit_code == 1
    assert not daemon.asked(pb.UpdateServiceRequest)


@pytest.mark.parametrize(
    ("before", "added", "addresses"),
    [
        (["192.0.2.1:53:53"], ["192.0.2.2:53:53"], ["192.0.2.1", "192.0.2.2"]),
        ([], ["192.0.2.1:53:53", "192.0.2.2:53:53"], ["192.0.2.1", "192.0.2.2"]),
        (["192.0.2.1:53:53", "192.0.2.2:53:53"], ["80:80"], ["192.0.2.1", "192.0.2.2", ""]),
        (["53:53"], ["192.0.2.1:53:53"], ["192.0.2.1"]),
        (["192.0.2.1:53:53"], ["53:53"], [""]),
    ],
)
def test_adding_a_port_keeps_the_host_addresses_of_other_ports(
    daemon: FakeDaemon, before: list[str], added: list[str], addresses: list[str]
) -> None:
    publish(daemon, *before)

    daemon.run("service", "update", "-d", *(f"--publish-add={text}" for text in added), "web")

    ports = daemon.asked(pb.UpdateServiceRequest)[-1].spec.endpoint_spec.ports
    assert [port.host_ip for port in ports] == addresses
