"""The playbooks with options of Ansible's command line: settings as texts, and a limit."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

TASKS = Path(__file__).parents[3] / "ansible" / "roles" / "swarmlet" / "tasks"


def run_play(tmp_path, hosts, play, *options):
    """Runs one play for these managers."""
    (tmp_path / "hosts.yml").write_text(yaml.safe_dump({"managers": {"hosts": hosts}}))
    (tmp_path / "play.yml").write_text(yaml.safe_dump([play]))
    return subprocess.run(
        [sys.executable, "-m", "ansible", "playbook", "-i", "hosts.yml", *options, "play.yml"],
        cwd=tmp_path,
        env=os.environ
        | {"ANSIBLE_HOME": str(tmp_path), "ANSIBLE_REMOTE_TEMP": str(tmp_path), "LC_ALL": "C.UTF-8"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


def test_the_wait_for_a_drained_node_takes_its_length_from_the_command_line() -> None:
    jinja2 = pytest.importorskip("jinja2")
    (task,) = yaml.safe_load((TASKS / "empty.yml").read_text())

    retries = jinja2.Template(task["retries"]).render(swarmlet_patience_seconds="600")

    assert int(retries) * task["delay"] == 600


@pytest.mark.integration
@pytest.mark.parametrize(("other_path", "admitted"), [("wg0", "10.9.0.2"), ("10.9.0.3", "10.9.0.3")])
def test_firewalld_keeps_the_data_path_of_a_host_that_a_run_leaves_out(tmp_path, other_path, admitted):
    pytest.importorskip("ansible")
    hosts = {
        "one": {"swarmlet_address": "192.0.2.1", "swarmlet_data_path_addr": "10.9.0.1"},
        "two": {"swarmlet_address": "192.0.2.2", "swarmlet_data_path_addr": other_path},
    }
    policy = tmp_path / "swarmlet.xml"
    policy.write_text('<source address="10.9.0.2"/>')
    tasks = [
        task for task in yaml.safe_load((TASKS / "firewall.yml").read_text()) if "swarmlet.xml" in str(task)
    ]
    read, write = (task for task in tasks if "policies" in str(task))
    read["ansible.builtin.slurp"]["src"] = str(policy)
    write["ansible.builtin.template"] |= {
        "src": str(TASKS.parent / "templates/firewalld.xml.j2"),
        "dest": str(policy),
    }
    del write["notify"]
    play = {
        "hosts": "managers",
        "connection": "local",
        "gather_facts": False,
        "vars_files": [str(TASKS.parent / "vars/main.yml")],
        "vars": {
            "swarmlet_firewall": "firewalld",
            "swarmlet_data_path_port": 4789,
            "ansible_managed": "",
            "ansible_python_interpreter": sys.executable,
        },
        "tasks": [read, write],
    }

    done = run_play(tmp_path, hosts, play, "--limit=one")

    assert done.returncode == 0, done.stdout + done.stderr
    sources = set(re.findall('source address="(.*)"', policy.read_text()))
    assert sources == {"192.0.2.1", "192.0.2.2", "10.9.0.1", admitted}


@pytest.mark.integration
def test_settings_that_no_longer_exist_are_refused_with_what_to_do_instead(tmp_path):
    pytest.importorskip("ansible")
    settings = {"swarmlet_version": "0.12.0", "swarmlet_find_links": "/srv", "swarmlet_python": "python3"}
    play = {
        "hosts": "managers",
        "connection": "local",
        "gather_facts": False,
        "vars_files": [str(TASKS.parent / "vars/main.yml")],
        "tasks": yaml.safe_load((TASKS / "check.yml").read_text())[:1],
    }

    done = run_play(tmp_path, {"one": settings, "two": {}}, play)

    output = " ".join(done.stdout.split())
    assert done.returncode == 2, done.stdout + done.stderr
    assert all(f"Remove {name}" in output for name in settings)
    assert "a checkout of that release" in output and "SWARMLET_DOWNLOADS" in output
