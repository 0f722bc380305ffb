"""`compose up` asks at a terminal who owns the mounted paths, and warns in a script."""

import os
import pty
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.rules.data.project_files import folder_names
from tests.builders import a_node
from tests.unit.compose.up.temporary_projects import write

pytestmark = pytest.mark.integration

SHOP = """\
name: shop  # of the team
services:
  web: {image: web, volumes: ["./site:/site", "./dist:/dist"]}
"""
WARNING = "The Compose file does not say who owns"


@pytest.fixture
def objects():
    node = a_node("one")
    node.description.engine.runtime, node.description.feature_level = "docker", FEATURE_LEVEL
    node.description.volumes.keeps_folders = True
    return [node]


def up_at_a_terminal(cluster, answers):
    """Returns what the terminal shows. `answers` are typed in turn, each once its question is there."""
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "swarmlet", "-H", cluster.socket, "compose", "up", "--pull", "never"]
    shown, left = b"", list(answers.items())
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        os.close(theirs)
        with os.fdopen(ours, "r+b", buffering=0) as terminal, suppress(OSError):
            while read := terminal.read(4096):
                shown += read
                if left and left[0][0].encode() in shown:
                    terminal.write(left.pop(0)[1].encode() + b"\n")
    assert (process.returncode, left) == (0, []), shown.decode()
    return shown.decode()


@pytest.mark.parametrize("is_added", [True, False])
def test_up_asks_who_owns_mounted_paths_and_offers_to_save_the_answers(cluster, is_added):
    write(Path(), {"site/index": ""})
    before = SHOP + "x-swarmlet:\n  data:  # so far\n  - ./site/cache/*\n"
    Path("compose.yaml").write_bytes(before.replace("\n", "\r\n").encode("utf-16"))
    answers = {
        "Is that right?": "n",
        "./dist (files, data) [data]": "files",
        "./site (files, data) [files]": "",
    }

    shown = up_at_a_terminal(
        cluster, {**answers, "Add these lines to compose.yaml?": "yes" if is_added else "n"}
    )

    after = before + "  files:\n    - ./dist/*\n    - ./site/*\n" * is_added
    assert Path("compose.yaml").read_bytes() == after.replace("\n", "\r\n").encode("utf-16")
    container = cluster.service("shop_web").spec.task_template.container_spec
    assert folder_names(container) == ["shop_dir-dist", "shop_dir-site"]
    versions = cluster.versions()
    again = cluster.run("compose", "up").stderr
    assert (WARNING in shown, WARNING in again) == (not is_added, not is_added)
    assert cluster.versions() == versions


@pytest.mark.parametrize("present", ["", "x-swarmlet:\n  data: [./dist]\n  x-since: 2024\n"])
def test_a_non_interactive_up_warns_until_the_suggested_ownership_lines_are_added(cluster, present):
    write(Path(), {"compose.yaml": SHOP + present, "site/index": ""})
    results = [cluster.run("compose", "up") for _ in range(2)]
    versions = cluster.versions()
    assert [(each.exit_code, WARNING in each.stderr) for each in results] == [(0, True)] * 2
    advice, _, lines = results[1].stderr.rpartition(" compose.yaml:\n")
    assert advice.endswith("in place of the top-level x-swarmlet of" if present else "at the end of")

    write(Path(), {"compose.yaml": SHOP + lines})

    assert "Needs attention" not in cluster.run("compose", "up").stderr
    assert cluster.versions() == versions


def test_proposed_ownership_lines_name_the_compose_file_that_has_the_mount(cluster):
    more = 'services: {web: {volumes: ["./logs/:/logs"]}}\n'
    write(Path(), {"compose.yaml": SHOP + "x-swarmlet: {data: [./site, ./dist]}", "live.yaml": more})
    words = ("compose", "-f", "compose.yaml", "-f", "live.yaml", "up")

    lines = cluster.run(*words).stderr.partition("at the end of live.yaml:\n")[2]
    write(Path(), {"live.yaml": more + lines})

    assert lines == "x-swarmlet:\n  data:\n    - ./logs\n"
    assert WARNING not in cluster.run(*words).stderr
