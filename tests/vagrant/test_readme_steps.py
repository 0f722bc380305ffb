"""The steps of vagrant/README.md that need only one machine, with real Vagrant and libvirt. In this order.

The machine is emulated, and two cores are too slow for three. `tests/vms` covers failovers.

On demand: `.ci/run --on-demand vagrant`, as root. The commands are read from the page. The machine has no
registry, so its images are a small web server under names that no registry has.
"""

import functools
import re
import subprocess
from collections.abc import Iterator

import pytest

from tests.deploy import playbook_swarm
from tests.engine.engine import root_file_system
from tests.vagrant.host import PROGRAMS, ROOT, Host, libvirt_host

NODE = "node3"
"""Its start runs Ansible, whose inventory has only the machines that exist."""
ADDRESS = "192.168.56.13"
REPLICAS = 2
PAGE = (ROOT / "vagrant/README.md").read_text()
SERVER = "echo hello >/tmp/index.html; trap exit TERM; busybox httpd -f -p 80 -h /tmp & wait"

# Each look starts Vagrant here and Python there, and takes processor time from the machine.
until = functools.partial(playbook_swarm.until, timeout=900.0, pause=15.0)

pytestmark = [pytest.mark.vagrant, pytest.mark.root, pytest.mark.timeout(3600)]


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
    command = command.replace("192.168.56.11", ADDRESS).replace("--replicas 3", f"--replicas {REPLICAS}")
    # A health check takes an emulated processor seconds.
    command = command.replace("--health-interval 5s", "--health-interval 30s")
    return re.sub(r"service (create|update)", r"\g<0> --no-resolve-image", command)


def shell(host: Host, command: str, stdin: bytes = b"") -> str:
    done = host.run("sh", "-c", command, stdin=stdin)
    assert done.returncode == 0, f"{command}: {done.stdout[-4000:]}"
    return done.stdout


def ssh(host: Host, command: str, stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
    return host.run("vagrant", "ssh", NODE, "--no-tty", "-c", f"sudo {command}", stdin=stdin)


def on_node(host: Host, command: str, stdin: bytes = b"") -> str:
    """Returns the command's output. A failure includes the journal, which is removed with the machine."""
    done = ssh(host, command, stdin)
    journal = "journalctl --no-pager -n 40 -u swarmlet -u docker"
    assert done.returncode == 0, f"{command}: {done.stdout[-4000:]}\n{ssh(host, journal).stdout}"
    return done.stdout


def until_listed(host: Host, command: str, template: str, rows: list[str]) -> None:
    """Waits until a listing has these rows. A prefix sets them apart from Vagrant's own messages."""

    def is_listed() -> bool:
        output = ssh(host, f"{command} --format 'row {template}'").stdout
        return re.findall(r"(?m)^row (.*\S)", output) == rows

    until(is_listed, f"{command} lists {rows}")


def until_ready(host: Host) -> None:
    until_listed(host, "swarmlet node ls", "{{.Hostname}} {{.Status}}", [f"{NODE} Ready"])


def until_served(host: Host) -> None:
    url = f"http://{ADDRESS}:8080/"
    until(lambda: host.run("curl", "-s", "-m", "20", url).stdout == "hello\n", url)


def test_vagrant_up_makes_the_box_and_a_swarm(host: Host) -> None:
    output = shell(host, f"{on_page('vagrant up')} {NODE}")

    assert output.count("Making the box") == 1
    states = re.findall(r",(node\d),state,(\w+)", shell(host, "vagrant status --machine-readable"))
    assert dict(states) == {"node1": "not_created", "node2": "not_created", NODE: "running"}
    assert "1048576" in on_node(host, "cat /proc/sys/net/netfilter/nf_conntrack_max").split()
    assert "/opt/swarmlet/layers/python-" in on_node(host, "readlink -f /opt/swarmlet/current/bin/python")
    until_ready(host)


def test_a_service_answers_at_the_machines_address(host: Host) -> None:
    image = "lab.invalid/nginx:alpine"
    change = f'CMD ["busybox", "sh", "-c", "{SERVER}"]'
    on_node(host, f"docker import --change '{change}' - {image}", root_file_system())
    on_node(host, f"docker tag {image} lab.invalid/nginx:stable-alpine")

    on_node(host, on_page("swarmlet service create"))

    until_served(host)


def test_no_request_fails_in_an_update(host: Host) -> None:
    # With more time for each request than real processors need.
    loop = on_page("while sleep").replace("-m 2 ", "-m 60 ").replace("while", "while [ ! -e stop ] &&")
    requests = host.start("sh", "-c", loop, stdout=subprocess.PIPE)
    try:
        on_node(host, on_page("swarmlet service update"))
    finally:
        shell(host, "touch stop")
    statuses = requests.communicate()[0].decode().split()

    assert set(statuses) == {"200"}
    tasks = "swarmlet service ps web --filter desired-state=running"
    until_listed(host, tasks, "{{.Image}}", ["lab.invalid/nginx:stable-alpine"] * REPLICAS)


def test_the_machine_serves_again_after_a_power_loss(host: Host) -> None:
    shell(host, on_page("virsh -c qemu:///system destroy"))

    shell(host, on_page(f"vagrant up {NODE}"))

    until_served(host)
    until_ready(host)


def test_destroy_removes_the_machine(host: Host) -> None:
    shell(host, on_page("vagrant destroy -f"))

    assert shell(host, "virsh list --all --name").split() == []
