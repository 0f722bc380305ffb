"""Users' text cannot control the terminal, or pass for lines that a command prints."""

import json
import os
import pty
import subprocess
import sys
from contextlib import suppress

import pytest

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.cli.commands.system.events import _line
from tests.builders import a_config, a_node, a_service, a_task
from tests.unit.cli.cluster import Cluster

HOSTILE = "a\x1b]0;title\x07\x9b2J\rb\nforged"


@pytest.fixture
def objects():
    node, service, config = a_node("one"), a_service("web"), a_config("site")
    task = a_task(service, node_id=node.id)
    task.status.err = HOSTILE
    for labels in (node.spec.labels, service.spec.labels, config.spec.labels):
        labels[STACK_LABEL] = HOSTILE
    return node, service, task, config


@pytest.mark.parametrize(
    "command",
    [
        "service ps --no-trunc web",
        "service inspect --pretty web",
        "node inspect --pretty one",
        "config inspect --pretty site",
        "config ls --format table{{.Labels}}",
        "stack ls",
    ],
)
def test_control_characters_are_shown_as_escapes(cluster: Cluster, command: str) -> None:
    assert r"a\x1b]0;title\x07\u009b2J\rb\nforged" in cluster.run(*command.split()).output


def test_errors_are_escaped_too(cluster: Cluster) -> None:
    assert r"x\x1b]0;title\x07" in cluster.run("service", "inspect", "x\x1b]0;title\x07").stderr


def test_an_event_is_one_line() -> None:
    assert _line(pb.Event(attributes={"label": HOSTILE})).isprintable()


def test_non_terminal_output_has_the_unescaped_value(cluster: Cluster) -> None:
    (found,) = json.loads(cluster.run("service", "inspect", "web").stdout)
    rendered = cluster.run("service", "inspect", "-f", "{{range .Spec.Labels}}{{.}}{{end}}", "web")

    assert found["Spec"]["Labels"][STACK_LABEL] == HOSTILE
    assert rendered.stdout == f"{HOSTILE}\n"


@pytest.mark.integration
def test_on_a_terminal_a_template_keeps_only_its_colours(cluster: Cluster) -> None:
    ours, theirs = pty.openpty()
    template = "\x1b[1m{{range .Spec.Labels}}{{.}}{{end}}"
    command = ["-m", "swarmlet", "-H", str(cluster.socket), "service", "inspect", "-f", template, "web"]

    subprocess.run([sys.executable, *command], stdout=theirs, check=True, timeout=60)

    os.close(theirs)
    shown = b""
    with suppress(OSError):
        while part := os.read(ours, 4096):
            shown += part
    os.close(ours)
    assert shown.startswith(b"\x1b[1m" + rb"a\x1b]0;title\x07\u009b2J\rb")
