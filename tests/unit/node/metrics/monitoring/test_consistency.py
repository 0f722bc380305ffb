"""The documentation, dashboards and alert rules match the exported metrics."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from swarmlet.node.metrics.catalogue import Kind, Metric, all_metrics
from tools import metrics_table

MONITORING = Path(__file__).parents[5] / "packaging" / "monitoring"
DASHBOARDS = sorted((MONITORING / "dashboards").glob("*.json"))
RULES = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]


def series_of(metric: Metric) -> set[str]:
    if metric.kind is not Kind.HISTOGRAM:
        return {metric.name}
    return {f"{metric.name}_{part}" for part in ("bucket", "sum", "count")}


SERIES = {name for metric in all_metrics() for name in series_of(metric)}


def asked_for(expression: str) -> set[str]:
    return set(re.findall(r"swarmlet_\w+", expression))


def expressions(dashboard: Path) -> list[str]:
    shown: dict[str, Any] = json.loads(dashboard.read_text())
    variables = [v["query"] for v in shown["templating"]["list"]]
    return variables + [target["expr"] for panel in shown["panels"] for target in panel.get("targets", ())]


def test_the_documentation_lists_every_metric() -> None:
    assert metrics_table.DOCUMENT.read_text() == metrics_table.document(), (
        "run: python -m tools.metrics_table"
    )


def test_the_documentation_lists_every_alert() -> None:
    page = metrics_table.DOCUMENT.read_text()

    assert set(re.findall(r"^\| `(Swarmlet\w+)`", page, re.MULTILINE)) == {rule["alert"] for rule in RULES}


@pytest.mark.parametrize("dashboard", DASHBOARDS, ids=lambda path: path.stem)
def test_a_dashboard_queries_only_existing_metrics(dashboard: Path) -> None:
    requested = set[str]().union(*map(asked_for, expressions(dashboard)))

    assert requested and requested <= SERIES


def test_every_metric_is_on_a_dashboard() -> None:
    requested = set[str]().union(*(asked_for(e) for dashboard in DASHBOARDS for e in expressions(dashboard)))

    assert [m.name for m in all_metrics() if not series_of(m) & requested] == []


def test_alerts_query_only_existing_metrics() -> None:
    assert set[str]().union(*(asked_for(rule["expr"]) for rule in RULES)) <= SERIES


@pytest.mark.integration
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool (Debian's package prometheus)")
@pytest.mark.parametrize(
    "words",
    [
        ("check", "rules", "alerts.yml"),
        ("check", "config", "prometheus.yml"),
        ("test", "rules", "alerts.test.yml"),
    ],
    ids=" ".join,
)
def test_promtool_reports_no_errors(words: tuple[str, ...]) -> None:
    done = subprocess.run(["promtool", *words], cwd=MONITORING, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool (Debian's package prometheus)")
def test_every_expression_of_a_dashboard_can_be_evaluated(tmp_path: Path) -> None:
    queries = [query for dashboard in DASHBOARDS for query in expressions(dashboard)]
    requested = [query for query in queries if not query.startswith(("label_", "prom"))]
    rules = [
        {"record": f"asked:{n}", "expr": e.replace("$__rate_interval", "1m")} for n, e in enumerate(requested)
    ]
    file = tmp_path / "rules.json"
    file.write_text(json.dumps({"groups": [{"name": "dashboards", "rules": rules}]}))

    done = subprocess.run(["promtool", "check", "rules", file], capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr
