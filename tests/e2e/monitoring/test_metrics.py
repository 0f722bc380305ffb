"""What an operator sees: a real Prometheus reads a real cluster, by the files that are given to operators."""

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

from swarmlet.lab import hosts
from swarmlet.node.metrics.catalogue import Kind, Scope, all_metrics
from tests.e2e.host_daemons import restart_daemon
from tests.e2e.labs import SLEEPER, Commands, Daemons, running_lab
from tests.engine.engine import EngineMissing, root_file_system

MONITORING = Path(__file__).parents[3] / "packaging" / "monitoring"
PORT = 9323
IMAGE = "metrics-test:1"
CALLS_ITSELF = """
mkdir -p /www && touch /www/index.html && busybox httpd -p 80 -h /www &&
while sleep 1; do busybox wget -q -O /dev/null http://web/; done
"""

pytestmark = pytest.mark.skipif(
    shutil.which("prometheus") is None, reason="needs prometheus and promtool (Debian's package prometheus)"
)

type Ask = Callable[..., Any]


def test_a_real_prometheus_shows_every_metric_and_reflects_failures(daemons: Daemons) -> None:
    first, second, third = (node.address for node in daemons.nodes.values())
    with prometheus(daemons.directory, f"{third}:9090", [f"{first}:{PORT}", f"{second}:{PORT}"]) as ask:
        manager = daemons.ready("manager1", flags=("--metrics-addr", f"{first}:{PORT}"))
        worker = daemons.ready("manager2", flags=("--metrics-addr", f"{second}:{PORT}"))
        manager.swarmlet("swarm", "init")
        token = manager.swarmlet("swarm", "join-token", "-q", "worker").strip()
        worker.swarmlet("swarm", "join", "--token", token, f"{first}:2377")
        manager.create("web", replicas=2)
        # The old tasks go on, as no new one can.
        manager.swarmlet("service", "update", "--detach", "--args", "no-such-program", "web")
        manager.create("routed", "--detach", "--route", "shop.test:80", *SLEEPER, replicas=0)
        manager.create("lost", "--detach", "--constraint", "node.hostname==nowhere", *SLEEPER)

        manager.until(lambda: not _names() - set(ask("label/__name__/values")), "every metric")
        paused, lacking = ("SwarmletRolloutPaused", "web"), ("SwarmletServiceUnderReplicated", "lost")
        manager.until(lambda: _alerts(ask) == {paused: "firing", lacking: "pending"}, "the update's alerts")
        by_node = ask("query", query="count by (instance) (swarmlet_tasks)")
        output = urllib.request.urlopen(f"http://{first}:{PORT}/metrics").read()

        daemons.kill("manager2")
        manager.until(lambda: ("SwarmletNodeDown", "manager2") in _alerts(ask), "the lost node's alert")
        daemons.kill("manager1")
        manager.until(lambda: ("SwarmletNoLeader", "") in _alerts(ask), "the lost leader's alert")

    assert [result["metric"]["instance"] for result in by_node["result"]] == [f"{first}:{PORT}"]
    checked = subprocess.run(["promtool", "check", "metrics"], input=output, capture_output=True, check=False)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, b"")


@pytest.mark.slow
@pytest.mark.engine
@pytest.mark.root
@pytest.mark.timeout(240)
def test_a_real_prometheus_shows_the_kernels_traffic_counters(short_tmp: Path) -> None:
    image = short_tmp / "image.tar"
    try:
        image.write_bytes(root_file_system())
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--managers", "1", "--workers", "0", "--hosts", runtime="docker") as lab:
        address = lab.status()["manager1"]["address"]
        machine = f"{address.rpartition('.')[0]}.{hosts.MACHINE_HOST_NUMBER}"
        # An engine tells once a second what its containers use, and a scrape may not take longer than this.
        with prometheus(short_tmp, f"{machine}:9090", [f"{address}:{PORT}"], interval="3s") as ask:
            lab.lab("image", "load", str(image), "--name", IMAGE)
            restart_daemon(lab, "manager1", "--metrics-addr", f"{address}:{PORT}")
            lab.swarmlet("network", "create", "-d", "overlay", "front")
            lab.create("web", "-p", "8080:80", "--network", "front", IMAGE, "sh", "-c", CALLS_ITSELF)
            lab.until(lambda: _answers(f"http://{address}:8080/"), "the published port")
            counted = {metric.name for metric in all_metrics() if metric.by in _kernels_part(lab)}
            lab.until(lambda: counted <= set(ask("label/__name__/values")), "every metric of the kernel's")

            # Prometheus knows names a moment before it answers queries for their values.
            lab.until(lambda: _connections(ask) > 0, "the first connection")
            before = _connections(ask)
            assert all(_answers(f"http://{address}:8080/") for _ in range(3))

            lab.until(lambda: _connections(ask) >= before + 3, "three connections more")


def _kernels_part(lab: Commands) -> set[Scope]:
    balancer = lab.swarmlet("node", "inspect", "--pretty", "manager1").partition("Balancer:")[2].split()[0]
    return {Scope.ENGINE, Scope.KERNEL, Scope.IPVS} if balancer == "ipvs" else {Scope.ENGINE, Scope.KERNEL}


def _connections(ask: Ask) -> float:
    """To the published port, as Prometheus has them."""
    counter = 'swarmlet_published_port_connections_total{service="web",port="8080/tcp"}'
    found = ask("query", query=f"last_over_time({counter}[1m])")["result"]
    return sum(float(each["value"][1]) for each in found)


def _answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=5):
            return True
    except OSError:
        return False


def _names() -> set[str]:
    """Of what is told on any machine: in this lab, the daemons publish ports themselves."""
    reported = (
        metric
        for metric in all_metrics()
        if metric.by not in (Scope.ENGINE, Scope.KERNEL, Scope.IPVS, Scope.ROUTER)
        # It has no backup jobs either.
        and not metric.name.startswith("swarmlet_backup_")
    )
    return {m.name + ("_bucket" if m.kind is Kind.HISTOGRAM else "") for m in reported}


def _alerts(ask: Ask) -> dict[tuple[str, str], str]:
    """Name and what it is about -> whether it is pending or fires."""
    alerts = [(alert["labels"], alert["state"]) for alert in ask("alerts")["alerts"]]
    return {
        (labels["alertname"], labels.get("service", labels.get("hostname", ""))): state
        for labels, state in alerts
    }


@contextmanager
def prometheus(
    directory: Path, address: str, targets: Sequence[str], interval: str = "500ms"
) -> Iterator[Ask]:
    """With the example's configuration, only faster. Yields a function that asks its API."""
    config = yaml.safe_load((MONITORING / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": interval, "evaluation_interval": interval}
    config["rule_files"] = [str(MONITORING / name) for name in config["rule_files"]]
    (scraped,) = config["scrape_configs"]
    scraped["static_configs"] = [{"targets": list(targets)}]
    file = directory / "prometheus.json"
    file.write_text(json.dumps(config))
    words = {"config.file": file, "storage.tsdb.path": directory / "tsdb", "web.listen-address": address}
    log = directory / "prometheus.log"

    def ask(path: str, **parameters: str) -> Any:
        with urllib.request.urlopen(f"http://{address}/api/v1/{path}?{urlencode(parameters)}") as response:
            return json.load(response)["data"]

    with log.open("w") as output:
        command = ["prometheus", *(f"--{name}={value}" for name, value in words.items())]
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield ask
    finally:
        process.kill()
        process.wait()
