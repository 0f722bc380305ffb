"""The Ansible role's rules in a real firewalld: they admit other nodes, and change nothing else."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from tests.deploy.playbook_swarm import ANSIBLE, why_not
from tests.network.namespace_hosts import Client, Host, segment

ROLE = ANSIBLE / "roles" / "swarmlet"
CONFIGURATION = "/etc/firewalld"
SERVING = f"""
mount --bind "$1" {CONFIGURATION} && mount -t tmpfs tmpfs /run && mkdir /run/dbus || exit
dbus-daemon --system --fork --nopidfile
firewall-offline-cmd --quiet --zone=public --add-port=9323/tcp || exit
firewalld --nofork --nopid >&2 &
gdbus wait --system org.fedoraproject.FirewallD1 && firewall-cmd --state && read -r _
"""


def written_by_the_role(peer: str) -> tuple[str, str]:
    """The file's place and content, where that address is the other node's."""
    from jinja2 import Environment  # with the extra `deploy`

    tasks = yaml.safe_load((ROLE / "tasks" / "firewall.yml").read_text())
    (place,) = (
        file["dest"]
        for file in (task.get("ansible.builtin.template", {}) for task in tasks)
        if file.get("src") == "firewalld.xml.j2"
    )
    template = Environment(trim_blocks=True).from_string(
        (ROLE / "templates" / "firewalld.xml.j2").read_text()
    )
    ports = (ROLE / "vars" / "main.yml").read_text().replace("{{ swarmlet_data_path_port }}", "4789")
    return place, template.render(
        swarmlet_peers=[peer], swarmlet_ports=yaml.safe_load(ports)["swarmlet_ports"]
    )


@contextmanager
def firewalld(host: Host, configuration: Path) -> Iterator[None]:
    """Of that host alone, whose administrator has opened port 9323."""
    entered = ["nsenter", f"--net={host.namespace.path}", "unshare", "--mount", "--pid", "--fork"]
    command = [*entered, "--kill-child", "sh", "-c", SERVING, "sh", str(configuration)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "running\n"
        yield
        running.communicate("")


@pytest.mark.root
def test_the_cluster_port_opens_only_to_nodes_and_public_ports_stay_open(tmp_path: Path) -> None:
    if reason := why_not("firewalld", "firewall-cmd", "dbus-daemon", "gdbus"):
        pytest.skip(reason)
    configuration = tmp_path / "firewalld"
    shutil.copytree(CONFIGURATION, configuration)
    with segment("node", "peer", "stranger") as made:
        node = made.hosts["node"]
        place, content = written_by_the_role(made.hosts["peer"].address)
        (configuration / Path(place).relative_to(CONFIGURATION)).write_text(content)
        for port in (2377, 9323):
            made.serve(node, port)

        def is_reached(by: str, port: int) -> bool:
            try:
                Client(made.hosts[by]).connect(node.address, port).close()
            except OSError:
                return False
            return True

        with firewalld(node, configuration):
            reached = {by: (is_reached(by, 2377), is_reached(by, 9323)) for by in ("peer", "stranger")}

    assert reached == {"peer": (True, True), "stranger": (False, True)}
