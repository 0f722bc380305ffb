"""The URL that `service hook create` chooses, against the real Control."""

from pathlib import Path

import pytest

from swarmlet.api.features import FEATURE_LEVEL
from tests.builders import NOW
from tests.certificates import DAY, a_leaf
from tests.unit.https.router.router_hosts import a_host


@pytest.fixture
def objects():
    return [a_host("edge", level=FEATURE_LEVEL)]


@pytest.fixture(autouse=True)
def services(cluster):
    leaf = a_leaf("*.example.com", start=NOW - DAY, days=9000)
    Path("all.pem").write_bytes(leaf.pem + leaf.key_pem)
    assert cluster.run("certificate", "add", "all.pem").exit_code == 0
    for name, hosts in (
        ("blog", ["blog.example.com"]),
        ("shop", ["a.example.org", "shop.example.com"]),
        ("job", []),
    ):
        flags = (
            "--detach",
            "--no-resolve-image",
            "--follow-image=1h",
            *(f"--route={host}:80" for host in hosts),
        )
        assert cluster.run("service", "create", "--name", name, *flags, "nginx").exit_code == 0


@pytest.mark.parametrize(("service", "host"), [("shop", "shop.example.com"), ("job", "blog.example.com")])
def test_a_hook_url_uses_a_host_with_a_valid_certificate_and_prefers_the_services_own(cluster, service, host):
    result = cluster.run("service", "hook", "create", service)

    assert result.stdout.startswith(f"https://{host}/.well-known/swarmlet/hooks/")
    assert result.stderr == ""


def test_a_chosen_hook_host_must_have_a_route_and_gets_a_warning_without_a_certificate(cluster):
    refused = cluster.run("service", "hook", "create", "--route=other.example.com", "job")
    warned = cluster.run("service", "hook", "create", "--route=a.example.org", "job")

    assert "no route has the name other.example.com" in refused.stderr
    assert "a.example.org has no valid certificate" in warned.stderr
    assert len(cluster.service("job").webhooks) == 1
