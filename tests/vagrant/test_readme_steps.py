"""The steps of vagrant/README.md, in their order, with real Vagrant, libvirt and three emulated machines.

On demand: `.ci/run --on-demand vagrant`, as root. The commands are read from the page. The machines have no
registry, so its images are a small web server under names that no registry has.
"""

from __future__ import annotations

import functools
import re
import subprocess
from collections.abc import Iterator

import pytest

from tests.deploy import playbook_swarm
from tests.engine.engine import root_file_system
from tests.vagrant.host import PROGRAMS, ROOT, Host, libvirt_host

NODES = ("node1", "node2", "node3")
PAGE = (ROOT / "vagrant/README.md").read_text()
SERVER = "echo hello >/tmp/index.html; trap exit TERM; busybox httpd -f -p 80 -h /tmp & wait"

# Each look starts Vagrant here and Python there, and takes processor time from the machines.
until = functools.partial(playbook_swarm.until, timeout=900.0, pause=15.0)

pytestmark = [pytest.mark.vagrant, pytest.mark.root, pytest.mark.timeout(10800)]


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    if reason := playbook_swarm.why_not(*PROGRAMS):
        pytest.skip(reason)
    with libvirt_host() as here:
        yield here


def on_page(start: str) -> str:
    """The page's first command that begins so, in a block or in a sentence."""
    found = re.search(rf"(?m)(?:^|`)({re.escape(start)}[^`#\n]*)", PAGE)
    assert found, f"the page has no `{start}`"
    command = found[1].strip().replace("nginx:", "lab.invalid/nginx:")
    # A health check takes an emulated processor seconds.
    command = command.replace("--health-interval 5s", "--health-interval 30s")
    return re.sub(r"service (create|update)", r"\g<0> --no-resolve-image", command)


def shell(host: Host, command: str, stdin: bytes = b"") -> str:
    done = host.run("sh", "-c", command, stdin=stdin)
    assert done.returncode == 0, f"{command}: {done.stdout[-4000:]}"
    return done.stdout


def on(host: Host, node: str, command: str, *, stdin: bytes = b"", fails: bool = False) -> str:
    done = host.run("vagrant", "ssh", node, "--no-tty", "-c", f"sudo {command}", stdin=stdin)
    assert fails == (done.returncode != 0), f"{node}: {command}: {done.stdout[-4000:]}\n{journals(host)}"
    return done.stdout


def journals(host: Host) -> str:
    """The machines are removed after the last test, so a failure has to bring their logs along."""
    command = "sudo journalctl --no-pager -n 40 -u swarmlet -u docker"
    return "\n".join(host.run("vagrant", "ssh", node, "--no-tty", "-c", command).stdout for node in NODES)


def power_off(host: Host, node: str) -> None:
    shell(host, on_page("virsh -c qemu:///system destroy").replace("node3", node))


def until_shown(host: Host, command: str, desired: list[str]) -> None:
    """Waits until the command on node1 prints these lines about nodes, in any order."""

    def shown() -> bool:
        output = host.run("vagrant", "ssh", "node1", "--no-tty", "-c", f"sudo {command}").stdout
        return sorted(re.findall(r"(?m)^node\d.*", output)) == desired

    until(shown, f"{command} shows {desired}")


def until_nodes(host: Host, *states: str) -> None:
    desired = [f"{node} {state}" for node, state in zip(NODES, states, strict=True)]
    until_shown(host, "swarmlet node ls --format '{{.Hostname}} {{.Status}}'", desired)


def replicas(host: Host, column: str) -> list[str]:
    command = f"swarmlet service ps web --filter desired-state=running --format 'is {{{{.{column}}}}}'"
    return sorted(re.findall(r"(?m)^is (\S+)", on(host, "node1", command)))


def until_answers(host: Host, node: str) -> None:
    url = f"http://192.168.56.1{node[-1]}:8080/"
    until(lambda: host.run("curl", "-s", "-m", "20", url).stdout == "hello\n", url)


def test_vagrant_up_makes_the_box_and_a_swarm(host: Host) -> None:
    done = host.run("sh", "-c", on_page("vagrant up"))

    assert done.stdout.count("Making the box") == 1
    # The page's advice for slow machines.
    if "A swarm of three managers runs" not in done.stdout:
        assert "Say why it could not join" in done.stdout and "fatal:" in done.stdout, done.stdout[-4000:]
        listed = on(host, "node1", "swarmlet node ls --format '{{.Status}} {{.ID}}'")
        for node_id in re.findall(r"(?m)^(?:Unknown|Down) (\w+)", listed):
            on(host, "node1", f"swarmlet node rm {node_id}")
        shell(host, on_page("vagrant provision"))
    until_nodes(host, "Ready", "Ready", "Ready")


def test_a_service_answers_on_every_machine(host: Host) -> None:
    for node in NODES:
        image = "lab.invalid/nginx:alpine"
        change = f'CMD ["busybox", "sh", "-c", "{SERVER}"]'
        on(host, node, f"docker import --change '{change}' - {image}", stdin=root_file_system())
        on(host, node, f"docker tag {image} lab.invalid/nginx:stable-alpine")

    on(host, "node1", on_page("swarmlet service create"))

    assert replicas(host, "Node") == list(NODES)
    for node in NODES:
        until_answers(host, node)


def test_the_replica_of_a_machine_without_power_is_replaced(host: Host) -> None:
    power_off(host, "node3")

    until_nodes(host, "Ready", "Ready", "Down")
    until(lambda: replicas(host, "CurrentState") == ["Running"] * 3, "three run")
    assert "node3" not in replicas(host, "Node")
    until_answers(host, "node1")


def test_no_request_fails_in_an_update(host: Host) -> None:
    # With more time for each request than real processors need.
    loop = on_page("while sleep").replace("-m 2 ", "-m 60 ").replace("while", "while [ ! -e stop ] &&")
    requests = host.start("sh", "-c", loop, stdout=subprocess.PIPE)
    try:
        on(host, "node1", on_page("swarmlet service update"))
        updated = replicas(host, "Image")
        on(host, "node1", on_page("swarmlet service rollback"))
    finally:
        shell(host, "touch stop")
    statuses = requests.communicate()[0].decode().split()

    print(f"{len(statuses)} requests")  # noqa: T201
    assert updated == ["lab.invalid/nginx:stable-alpine"] * 3
    assert replicas(host, "Image") == ["lab.invalid/nginx:alpine"] * 3
    assert set(statuses) == {"200"}


def test_the_machine_comes_back_and_gets_a_replica(host: Host) -> None:
    shell(host, on_page("vagrant up node3"))

    until_nodes(host, "Ready", "Ready", "Ready")
    assert "node3" not in replicas(host, "Node")
    # A rebalance gives its task two minutes. An emulated machine needs much of that for its first container.
    on(host, "node3", "docker run --rm lab.invalid/nginx:alpine busybox true")
    on(host, "node1", on_page("swarmlet service rebalance"))
    until_shown(host, "swarmlet service ps web --filter desired-state=running --format '{{.Node}}'", [*NODES])
    until_answers(host, "node3")


def test_a_manager_without_quorum_serves_traffic_but_refuses_changes(host: Host) -> None:
    power_off(host, "node2")
    power_off(host, "node3")

    def names_both() -> bool:
        """Until the last manager has given the others up, a command only runs out of time."""
        refusal = on(host, "node1", "swarmlet service scale web=4", fails=True)
        return "node2" in refusal and "node3" in refusal

    until(names_both, "a refusal that names the missing managers")
    until_answers(host, "node1")


def test_destroy_removes_the_machines(host: Host) -> None:
    shell(host, on_page("vagrant destroy"))

    assert shell(host, "virsh list --all --name").split() == []
