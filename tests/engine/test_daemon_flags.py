"""Every flag of `swarmlet daemon` takes effect on a manager with an engine."""

import grp
import json
import os
import ssl
import urllib.error
import urllib.request
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import docker
import pytest

from swarmlet.ca.root import RootCA
from swarmlet.cli.commands.daemon import daemon
from tests.e2e.labs import (
    Daemons,
    daemons,  # noqa: F401
    short_tmp,  # noqa: F401
)
from tests.freeport import free_port
from tests.unit.engineapi.tls_clients import certificates, services_at

pytestmark = [pytest.mark.engine, pytest.mark.timeout(240)]

FLAGS = {
    "--state-dir": "{node.state_dir}",
    "--socket": "{node.socket}",
    "--group": "{group}",
    "--docker-socket": "{directory}/clients.sock",
    "--docker-tls-addr": "127.0.0.1:{docker_port}",
    "--docker-certs": "{directory}/docker",
    "--listen-addr": "{node.cluster_address}",
    "--advertise-addr": "{node.cluster_address}",
    # With a value, it would program this machine's kernel. See tests/network/overlay/test_data_path.py.
    "--data-path-addr": "",
    "--acme-directory": "none",
    "--runtime": "docker",
    "--balancer": "nftables" if os.geteuid() == 0 else "auto",
    "--docker-host": "{engine_url}",
    "--cert-expiry-min": "10m",
    "--restart-grace": "2m",
    "--hostname": "renamed",
    "--metrics-addr": "127.0.0.1:{metrics_port}",
    "--dashboard-addr": "0.0.0.0:{dashboard_port}",
    "--dashboard-name": "swarm.test",
    "--dashboard-cert": "{directory}/dashboard.pem",
    "--dashboard-key": "{directory}/dashboard.key",
    "--log-level": "debug",
    "--log-format": "json",
}


def answers(url: str, root_pem: str = "", **headers: str) -> bool:
    context = ssl.create_default_context(cadata=root_pem or None)
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    try:
        with opener.open(urllib.request.Request(url, headers=headers), timeout=30):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False


def test_the_tested_flags_are_all_flags_of_the_daemon() -> None:
    assert {max(flag.opts, key=len) for flag in daemon.params} - {"--help"} == {*FLAGS}


def test_a_manager_starts_with_every_flag_also_while_it_has_no_leader(
    engine_url: str,
    daemons: Daemons,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    directory, node = daemons.directory, daemons.nodes["manager1"]
    ports = {f"{name}_port": free_port() for name in ("docker", "metrics", "dashboard")}
    group = grp.getgrnam("daemon") if os.geteuid() == 0 else grp.getgrgid(os.getgid())
    values = {"node": node, "directory": directory, "group": group.gr_name, "engine_url": engine_url, **ports}
    flags = [f"{flag}={value.format(**values)}" for flag, value in FLAGS.items()]
    clients = certificates(directory, "docker")
    own_root = RootCA.create(datetime.now(UTC))
    chain, key = own_root.sign_pages(["127.0.0.1"], datetime.now(UTC))
    (directory / "dashboard.pem").write_bytes(chain)
    (directory / "dashboard.key").write_bytes(key)
    dashboard = f"https://127.0.0.1:{ports['dashboard_port']}/"

    commands = daemons.ready("manager1", flags=flags)
    commands.swarmlet("swarm", "init", "--cert-expiry", "10m")

    commands.until(lambda: answers(dashboard, own_root.certificate_pem.decode(), Host="swarm.test"), "pages")
    assert not answers(dashboard, own_root.certificate_pem.decode(), Host="other.test")
    assert answers(f"http://127.0.0.1:{ports['metrics_port']}/metrics")
    assert services_at(f"tcp://127.0.0.1:{ports['docker_port']}", clients, clients) == []
    with closing(docker.APIClient(f"unix://{directory}/clients.sock", version="1.41")) as client:
        assert [each["Description"]["Hostname"] for each in client.nodes()] == ["renamed"]
    assert Path(node.socket).stat().st_gid == group.gr_gid
    commands.until(lambda: commands.rows("node", "ls")[0]["EngineVersion"], "the engine's version")

    token = commands.swarmlet("swarm", "join-token", "-q", "manager").strip()
    daemons.ready("manager2").swarmlet("swarm", "join", "--token", token, node.cluster_address)
    root_pem = commands.swarmlet("swarm", "ca")
    daemons.kill("manager2")
    daemons.kill("manager1")
    assert "daemon ready" in [json.loads(line)["event"] for line in daemons.log("manager1").splitlines()]

    # Now the swarm signs the certificate, and one manager of two has no leader.
    without_files = [flag for flag in flags if not flag.startswith(("--dashboard-cert", "--dashboard-key"))]
    commands = daemons.ready("manager1", flags=[*without_files, "--log-level=warning"])
    assert f":{ports['dashboard_port']}/login#" in commands.swarmlet("dashboard")
    daemons.ready("manager2")

    commands.until(lambda: answers(dashboard, root_pem, Host="swarm.test"), "the swarm's certificate")
