"""Alert rules against the collected metrics: each fault fires its own alert and no other."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from swarmlet.api import pb
from swarmlet.node.metrics import catalogue as c
from swarmlet.node.metrics.catalogue import Metric, Samples, all_metrics
from swarmlet.node.metrics.exposition import exposition
from swarmlet.node.metrics.managers import collect_cluster
from swarmlet.store.tables import StoredObject
from tests.builders import a_node, a_service, a_task, make_store
from tests.certificates import a_certificate
from tests.unit.manager.dispatcher.fakes import leading

RULES = Path(__file__).parents[5] / "packaging" / "monitoring" / "alerts.yml"
EXAMPLES = RULES.with_name("alerts.test.yml")
MINUTES = 30
"""For longer than any rule waits."""

type Objects = tuple[StoredObject, ...]
type Told = dict[Metric, float]

WELL: Told = {
    c.RAFT_LEADS: True,
    # Time begins at 0 in these tests.
    c.CERTIFICATE_EXPIRY: 90 * 86400,
    c.CERTIFICATE_LIFETIME: 90 * 86400,
    c.DISK_FREE: 50,
    c.ENGINE_DISK_FREE: 50,
    c.ENGINE_DISK_SIZE: 100,
    c.DISK_SIZE: 100,
}

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="needs promtool (Debian's package prometheus)"
)


def a_swarm(*, running: int = 2, update: pb.UpdateState.ValueType = pb.UPDATE_STATE_COMPLETED) -> Objects:
    """A service of two tasks, as many of which run."""
    web = a_service("web", replicas=2)
    web.update_status.state = update
    return web, *(a_task(web, slot) for slot in range(1, running + 1)), a_node("here", id="n1")


@pytest.mark.integration
@needs_promtool
@pytest.mark.parametrize(
    ("objects", "told", "alerts"),
    [
        pytest.param(a_swarm(), {}, [], id="all is well"),
        pytest.param((), {c.RAFT_LEADS: False}, ["SwarmletNoLeader"], id="no leader"),
        pytest.param(
            (*a_swarm(), a_node("lost", id="n2", state=pb.NODE_STATE_DOWN)),
            {},
            ["SwarmletNodeDown lost"],
            id="a node is down",
        ),
        pytest.param(a_swarm(running=1), {}, ["SwarmletServiceUnderReplicated web"], id="a task is missing"),
        pytest.param(
            a_swarm(update=pb.UPDATE_STATE_PAUSED), {}, ["SwarmletRolloutPaused web"], id="a paused update"
        ),
        pytest.param(
            a_swarm(update=pb.UPDATE_STATE_ROLLBACK_PAUSED),
            {},
            ["SwarmletRolloutPaused web"],
            id="a paused rollback",
        ),
        pytest.param(
            a_swarm(),
            {c.CERTIFICATE_EXPIRY: 5 * 86400},
            ["SwarmletCertificateNearExpiry"],
            id="a certificate",
        ),
        pytest.param((*a_swarm(), a_certificate(days_left=20)), {}, [], id="a route's certificate"),
        pytest.param(
            (*a_swarm(), a_certificate(days_left=20, unreachable="no address")),
            {},
            ["SwarmletRouteCertificateFailing shop.example.com"],
            id="it is not renewed",
        ),
        pytest.param(
            (*a_swarm(), a_certificate(days_left=10)),
            {},
            ["SwarmletRouteCertificateExpiring shop.example.com"],
            id="it expires",
        ),
        pytest.param(a_swarm(), {c.DISK_FREE: 5}, ["SwarmletDiskNearlyFull"], id="a full disk"),
        pytest.param(
            a_swarm(), {c.ENGINE_DISK_FREE: 5}, ["SwarmletEngineDiskNearlyFull"], id="a full engine"
        ),
    ],
)
async def test_a_firing_alert_describes_the_fault(
    objects: Objects, told: Told, alerts: list[str], tmp_path: Path
) -> None:
    sheet = Samples()
    for metric, value in (WELL | told).items():
        sheet.add(metric, value)
    if objects:
        async with leading(store := make_store(*objects)) as dispatcher:
            await collect_cluster(sheet, store.view, dispatcher)

    done = fires(sheet, alerts, tmp_path / "test.json")

    assert done.returncode == 0, done.stdout + done.stderr


def fires(sheet: Samples, alerts: list[str], file: Path) -> subprocess.CompletedProcess[str]:
    """Has promtool compare the alerts that fire, when it stays as the sheet says, with these."""
    series = [{"series": name, "values": f"{value}x{MINUTES}"} for name, value in series_of(sheet)]
    about = 'label_join(ALERTS{alertstate="firing"}, "about", "", "hostname", "service", "name")'
    expected = []
    for alert in alerts:
        name, _, subject = alert.partition(" ")
        labels = f'{{alertname="{name}", about="{subject}"}}' if subject else f'{{alertname="{name}"}}'
        expected.append({"labels": labels, "value": 1})
    requested = {
        "expr": f"count by (alertname, about) ({about})",
        "eval_time": f"{MINUTES}m",
        "exp_samples": expected,
    }
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [requested]}]
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    return subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)


def series_of(sheet: Samples) -> Iterator[tuple[str, float]]:
    """As Prometheus has them, of one daemon."""
    for family in text_string_to_metric_families(exposition(sheet).decode()):
        for sample in family.samples:
            labels = {"job": "swarmlet", "instance": "a", **sample.labels}
            named = ", ".join(f"{name}={json.dumps(value)}" for name, value in labels.items())
            yield f"{sample.name}{{{named}}}", sample.value


def test_the_alert_examples_use_only_existing_metrics_and_labels() -> None:
    examples: dict[str, Any] = yaml.safe_load(EXAMPLES.read_text())
    given = {
        (name, frozenset(re.findall(r"(\w+)=", labels)) - {"job", "instance"})
        for test in examples["tests"]
        for each in test["input_series"]
        for name, labels in [each["series"].split("{")]
    }

    assert given - {("up", frozenset())} <= {(each.name, frozenset(each.labels)) for each in all_metrics()}
