"""`lab demo --vms`, and then every command of the lab on its machines, as a user who is not root.

The machines are emulated, so all tests share one lab and run in this order. Everything runs in a network
namespace that has only its loopback interface: the image comes from a server in there, and has its packages.
"""

import json
import re
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from swarmlet.lab import cluster, layout
from swarmlet.rules.nodes.memory import TASK_SLICE
from tests.vms.user import NODES, user_without_network

pytestmark = [pytest.mark.qemu, pytest.mark.root, pytest.mark.timeout(3 * 3600)]

CHECKOUT = Path(__file__).parents[2]
NOBODY = 65534
SERVER_PORT = 8000


@pytest.fixture(scope="module")
def user():
    with user_without_network(NOBODY) as made:
        yield made


@pytest.fixture(scope="module")
def demo(user):
    """What the demo printed. Its lab is kept, with one machine off."""
    image = Path(subprocess.check_output([CHECKOUT / "tools/debian_cloud_image.sh"], text=True).strip())
    serving = [
        "python",
        "-um",
        "http.server",
        "--bind=127.0.0.1",
        f"--directory={image.parent}",
        str(SERVER_PORT),
    ]
    with subprocess.Popen([*user.prefix, *serving], cwd=user.home, stdout=subprocess.PIPE) as server:
        try:
            server.stdout.readline()
            printed = user.run(
                f"swarmlet lab demo --vms --keep --image http://127.0.0.1:{SERVER_PORT}/{image.name}"
            )
        finally:
            server.kill()
    sys.stdout.write(printed)
    return printed


def test_the_demo_passes_and_no_request_fails_in_its_update(demo):
    assert "The machines are emulated" in demo
    assert re.search(r"✓ [1-9]\d+ requests during the update, 0 failed", demo)
    assert re.search(r"✓ its node has restarted it after \d", demo)
    assert "Everything held" in demo


def test_the_dashboard_of_the_killed_leader_still_answers(user, demo):
    port = layout.load(user.lab).node(user.node("killed")).dashboard_port

    user.until(lambda: "Swarmlet" in user.attempt(f"curl -sm 60 127.0.0.1:{port}/login").stdout, "the page")


def test_a_killed_machine_boots_again_and_gets_the_images_that_it_missed(user, demo):
    killed = user.node("killed")
    with tarfile.open(user.home / "files.tar", "w") as archive:
        archive.addfile(tarfile.TarInfo("file"))
    user.run("swarmlet lab image load --name late.invalid/files:1 files.tar")
    assert "is not running" in user.attempt(f"swarmlet lab exec {killed} true").stderr

    user.run(f"swarmlet lab start {killed}")

    user.until_served_by(NODES)
    for name in NODES:
        user.run(f"swarmlet lab exec {name} docker image inspect late.invalid/files:1")
    assert "is running already" in user.attempt(f"swarmlet lab start {killed}").stderr


def test_machines_are_distinct_and_balance_with_ipvs_under_systemd(user, demo):
    script = "hostname; cat /etc/machine-id /var/lib/docker/engine-id"
    identities = [user.run(f"swarmlet lab exec {name} sh -c '{script}'").split() for name in NODES]

    assert [hostname for hostname, *_ in identities] == NODES
    assert len({word for identity in identities for word in identity}) == 9
    assert user.run("swarmlet lab exec manager1 systemctl is-active swarmlet docker") == "active\nactive\n"
    assert "ipvs" in user.run("swarmlet info").lower()
    assert user.attempt("swarmlet lab exec manager1 -- sh -c 'exit 7'").returncode == 7
    assert len(user.run("swarmlet lab logs --tail 3 manager2").splitlines()) == 3


def test_the_host_reaches_the_dashboard_and_dockers_api_and_listens_only_on_loopback(user, demo):
    link = user.run("swarmlet dashboard").strip()
    socket = user.run("swarmlet lab env --docker").strip().partition("unix://")[2]

    assert "Swarmlet" in user.run(f"curl -fsS '{link}'")
    assert len(json.loads(user.run(f"curl -fsS --unix-socket {socket} http://docker/nodes"))) == len(NODES)
    listening = [line.split()[3] for line in user.run("ss -Hltn").splitlines()]
    assert {address.rpartition(":")[0] for address in listening} == {"127.0.0.1"}
    assert sorted(path.name for path in user.home.glob(".*")) == [".cache", ".local"]


@pytest.mark.parametrize(
    ("fault", "shown", "remedy"), [("cut", "cut", "heal"), ("pause", "paused", "resume")]
)
def test_a_machine_that_misses_heartbeats_goes_down_and_comes_back(user, demo, fault, shown, remedy):
    name = user.node()

    user.run(f"swarmlet lab {fault} {name}")

    assert user.node(shown) == name
    user.until_down(name)
    user.until_served_by([each for each in NODES if each != name])
    user.run(f"swarmlet lab {remedy} {name}")
    user.until_served_by(NODES)


def test_a_daemon_restart_does_not_reboot_the_machine(user, demo):
    name = user.node()
    line = f"swarmlet lab exec {name} systemctl show --value --property=MainPID swarmlet docker"
    daemon, engine = user.run(line).split()

    user.run(f"swarmlet lab restart {name}")

    new_daemon, new_engine = user.run(line).split()
    assert (new_daemon != daemon, new_engine) == (True, engine)
    user.until_served_by(NODES)


def test_installed_kernel_settings_apply_after_a_boot(user, demo):
    settings = "/proc/sys/net/netfilter/nf_conntrack_max /proc/sys/net/netfilter/nf_conntrack_buckets"

    assert user.on(user.node(), f"cat {settings}").split() == ["1048576", "262144"]


def test_installed_daemon_stops_cleanly_and_its_tasks_continue(user, demo):
    name = next(name for name in NODES if user.on(name, "docker ps -q"))
    containers = user.on(name, "docker ps -q")

    # With its socket, which would start it again.
    user.on(name, "systemctl stop swarmlet.socket swarmlet.service")
    state = user.on(name, "systemctl show --value --property=Result,ActiveState swarmlet")
    remaining = user.on(name, "docker ps -q")
    user.run(f"swarmlet lab start {name}")

    assert sorted(state.split()) == ["inactive", "success"]
    assert remaining == containers
    user.until_served_by(NODES)


def test_a_shutdown_powers_the_machine_off(user, demo):
    name = user.node()

    user.run(f"swarmlet lab shutdown {name}")

    assert user.node("killed") == name
    assert "Power down" in (user.lab / name / "console.log").read_text(errors="replace")
    user.until_served_by([each for each in NODES if each != name])


def test_a_stopped_lab_starts_with_its_service_and_data(user, demo):
    """One machine is off already."""
    name = user.node()
    user.run(f"swarmlet lab exec {name} sh -c 'echo kept >/root/note'")

    user.run("swarmlet lab stop")

    user.assert_stopped()
    assert "3 nodes ready" in user.run("swarmlet lab start")
    user.until_served_by(NODES)
    assert user.run(f"swarmlet lab exec {name} cat /root/note") == "kept\n"


def test_a_lab_that_a_reboot_has_ended_starts_again(user, demo):
    user.reboot()

    user.assert_stopped()
    assert "3 nodes ready" in user.run("swarmlet lab start")
    user.until_served_by(NODES)


def test_down_leaves_only_the_cache_and_the_next_lab_installs_nothing(user, demo):
    user.run("swarmlet lab down")
    assert cluster.traces(user.lab) == []
    assert user.run("ss -Hltn") == ""

    # The server is gone by now.
    url = re.search(r"--image (\S+)", demo)[1]
    again = user.attempt(f"swarmlet lab up --vms --managers 1 --workers 1 --image {url}")

    assert again.returncode == 0, again.stderr
    assert "install" not in again.stderr.lower()
    nodes = [(node["name"], node["role"], node["state"]) for node in user.status()["nodes"]]
    assert nodes == [("manager1", "manager", "Ready"), ("worker1", "worker", "Ready")]


def test_a_leaking_task_is_killed_at_the_common_limit_and_its_node_stays_ready(user, demo):
    """In the lab of the test before."""
    printed = user.run(
        f'eval "$(swarmlet lab env)"; PYTHONPATH={CHECKOUT} python -m tests.vms.memory_leak --kills 1'
    )
    sys.stdout.write(printed)

    group = f"/sys/fs/cgroup/system.slice/{TASK_SLICE}"
    events = user.run(f"swarmlet lab exec worker1 cat {group}/memory.events.local")
    assert re.search(r"^oom [1-9]", events, re.MULTILINE), events
    # The title is "does not run" until the task has been replaced, but the cause is the same.
    assert re.search("The kernel of worker1 has killed .* for lack of memory", printed)
    assert "found" in printed
    assert "down" not in printed.partition("Events of nodes:")[2]


def test_a_node_installed_as_docker_reboots_and_uninstall_removes_its_kernel_settings(user, demo):
    """The last test, because the node leaves the swarm."""
    name = user.node()
    swarm_state = f"swarmlet lab exec {name} -- docker info --format '{{{{.Swarm.LocalNodeState}}}}'"
    settings = "find /etc/sysctl.d /etc/modules-load.d -name '*swarmlet*'"

    output = user.on(name, "swarmlet system install --as-docker --force 2>&1")
    user.run(f"swarmlet lab shutdown {name}")
    user.run(f"swarmlet lab start {name}")

    assert "Swarmlet answers at /run/docker.sock" in output and "has no module" not in output
    user.until(lambda: user.attempt(swarm_state).stdout == "active\n", "docker to reach the swarm")
    assert user.on(name, settings)

    user.on(name, "swarmlet --timeout 10m swarm leave --force; swarmlet system uninstall --force")

    assert user.run(swarm_state) == "inactive\n"
    assert user.on(name, settings) == ""
