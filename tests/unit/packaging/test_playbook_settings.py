"""Settings of the playbooks that come from Ansible's command line, which makes them texts."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

TASKS = Path(__file__).parents[3] / "ansible" / "roles" / "swarmlet" / "tasks"


def test_the_wait_for_a_drained_node_takes_its_length_from_the_command_line() -> None:
    jinja2 = pytest.importorskip("jinja2")
    (task,) = yaml.safe_load((TASKS / "empty.yml").read_text())

    retries = jinja2.Template(task["retries"]).render(swarmlet_patience_seconds="600")

    assert int(retries) * task["delay"] == 600
