"""The hints and errors that lab commands print."""

import shlex
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from swarmlet.lab import cli, cluster, example


@pytest.fixture
def made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    node = SimpleNamespace(name="manager1", address="127.0.0.2", host="unix:///s")
    layout = SimpleNamespace(
        managers=[node], nodes=[node], directory=tmp_path, runtime="docker", hosts=False, vms=False
    )
    lab = SimpleNamespace(layout=layout, best_manager=AsyncMock(return_value=node))

    async def up(*_: object, **__: object) -> SimpleNamespace:
        return lab

    monkeypatch.setattr(cli, "_load_lab", lambda _: lab)
    monkeypatch.setattr(cluster, "up", up)
    monkeypatch.delenv("SWARMLET_LAB_DIR", raising=False)
    return lab


def test_env_points_to_the_requested_lab(made: SimpleNamespace, tmp_path: Path) -> None:
    named = CliRunner().invoke(cli.lab, ["env", "--dir", str(tmp_path)])
    known = CliRunner().invoke(cli.lab, ["env"], env={"SWARMLET_LAB_DIR": str(tmp_path)})

    assert named.stdout == f"export SWARMLET_HOST=unix:///s\nexport SWARMLET_LAB_DIR={tmp_path}\n"
    assert known.stdout == "export SWARMLET_HOST=unix:///s\n"


def test_env_output_is_shell_safe_for_any_directory_name(made: SimpleNamespace) -> None:
    made.layout.nodes[0].host = "unix:///my lab/s"

    lines = CliRunner().invoke(cli.lab, ["env"]).stdout

    assert [shlex.split(line) for line in lines.splitlines()] == [
        ["export", "SWARMLET_HOST=unix:///my lab/s"]
    ]


def test_a_lab_whose_nodes_share_an_engine_says_that_it_runs_no_stacks(made: SimpleNamespace) -> None:
    shared = CliRunner().invoke(cli.lab, ["up", "--runtime", "docker"])
    made.layout.hosts = True
    hosts = CliRunner().invoke(cli.lab, ["up", "--hosts"])

    assert "`swarmlet lab up --hosts` makes nodes that run stacks" in shared.stdout
    assert "run stacks" not in hosts.stdout


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("up --memory 2g", "add --vms"),
        ("up --vms --memory 1024", "at least 512m"),
        ("demo --vms --memory much", "such as 768m or 2g"),
        ("start --address 127.0.0.9", "name it"),
    ],
)
def test_options_that_cannot_apply_are_refused(made: SimpleNamespace, words: str, message: str) -> None:
    result = CliRunner().invoke(cli.lab, words.split())

    assert result.exit_code == 2 and message in result.stderr


@pytest.mark.parametrize("has_busybox", [False, True])
def test_hosts_without_a_registry_are_offered_only_an_image_from_a_file(made, monkeypatch, has_busybox):
    made.layout.hosts = True
    monkeypatch.setattr(example, "static_busybox", lambda: Path(__file__) if has_busybox else None)

    steps = CliRunner().invoke(cli.lab, ["up", "--hosts"]).stdout.split("Type next:")[1]

    assert "nginx" not in steps
    assert {"image load" in steps, "curl" in steps, (made.layout.directory / "web.tar").exists()} == {
        has_busybox
    }
