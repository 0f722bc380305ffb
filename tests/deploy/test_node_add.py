"""`swarm init USER@HOST`, `node add` and `node rm` on two machines with systemd. The tests run in order."""

import signal

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import why_not

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

STATE = "systemctl show -p MainPID swarmlet docker; stat -c '%n %Z' /opt/swarmlet/* /opt/swarmlet/releases/*"


@pytest.fixture(scope="module")
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot("node1")
        yield client


def host(client, number):
    return f"root@{client.machines.address(f'node{number}')}"


def test_init_continues_after_a_broken_connection_and_selects_its_context(client):
    init = f"swarm init {SHARED_KERNEL} --context prod --dispatcher-heartbeat 10s {host(client, 1)}"
    with client.start(init) as interrupted:
        assert any("installing Swarmlet" in line for line in interrupted.stdout)
        # The host goes away in the middle, as far as its users can tell.
        client.sh("node1", "mv /root/.ssh /root/away")
        client.disconnect()
        assert 'failed at the step "install Swarmlet"' in interrupted.stdout.read()
    client.sh("node1", "mv /root/away /root/.ssh")

    assert "Swarm initialized" in client.swarmlet(init)

    assert client.swarmlet("node ls --format '{{.Hostname}} {{.ManagerStatus}}'") == "node1 Leader\n"
    assert client.swarmlet("--version") == client.sh("node1", "swarmlet --version") + "\n"
    before = client.sh("node1", STATE)
    assert "is already a manager" in client.swarmlet(init)
    assert client.sh("node1", STATE) == before


def test_a_shared_ssh_connection_from_before_the_user_joined_the_group_is_replaced(client):
    client.add_user("node1", "ann")
    listing = f"-H ssh://ann@{client.machines.address('node1')} node ls"
    assert "join the group swarmlet" in client.swarmlet(listing, 1)

    client.sh("node1", "usermod -aG swarmlet ann")

    assert "node1" in client.swarmlet(listing)


def test_a_host_of_another_swarm_and_a_user_without_sudo_are_refused(client):
    client.boot("node2")
    client.swarmlet(f"swarm init {SHARED_KERNEL} {host(client, 2)}")
    client.swarmlet("context use prod")

    refusal = client.swarmlet(f"node add {host(client, 2)} ann@{client.machines.address('node1')}", 1)

    assert f'another swarm. To take it out of that one, run "swarmlet -H ssh://{host(client, 2)}' in refusal
    assert '"become root"' in refusal and "ann ALL=(ALL) NOPASSWD: ALL" in refusal
    assert "another swarm" in client.swarmlet(f"swarm init --context new {host(client, 2)}", 1)


def test_a_new_manager_is_added_to_the_context_and_a_second_run_changes_nothing(client):
    client.swarmlet(f"-H ssh://{host(client, 2)} swarm leave --force")
    add = f"node add --role manager {SHARED_KERNEL} {host(client, 2)}"

    assert "no problem found" in client.swarmlet(add)

    both = f"prod ssh://{host(client, 1)},ssh://{host(client, 2)}\n"
    assert both in client.swarmlet("context ls --format '{{.Name}} {{.Hosts}}'")
    versions = "node inspect --format '{{.ID}} {{json .Spec}}' node2"
    before = client.sh("node2", STATE), client.swarmlet(versions)
    assert "is a manager of the swarm" in client.swarmlet(add)
    assert (client.sh("node2", STATE), client.swarmlet(versions)) == before
    assert "Nothing to upgrade" in client.swarmlet("node upgrade")


def test_node_add_succeeds_after_interrupted_joins(client):
    add = f"node add --role manager {SHARED_KERNEL} {host(client, 2)}"
    client.swarmlet("node demote node2")
    client.swarmlet(f"-H ssh://{host(client, 2)} swarm leave")
    client.swarmlet("node rm --force node2")
    # Its first entry is what a daemon leaves that dies with its certificate.
    token = client.swarmlet("swarm join-token -q manager")
    join = f"join('{client.machines.address('node1')}:2377', input(), hostname='node2')"
    program = f"import asyncio; from swarmlet.transport.bootstrap import join; asyncio.run({join})"
    client.sh("node2", f'/opt/swarmlet/current/bin/python -c "{program}"', stdin=token.encode())
    entries = "node ls -q --filter name=node2"
    (dead,) = client.swarmlet(entries).split()

    with client.start(add) as interrupted:
        while interrupted.poll() is None and client.swarmlet(entries).split() == [dead]:
            pass
        interrupted.send_signal(signal.SIGINT)
        assert "is not Down" not in interrupted.stdout.read()
    client.swarmlet(add)

    listed = client.swarmlet("node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}'")
    assert listed == "node1 Ready Leader\nnode2 Ready Reachable\n"


def test_commands_for_a_hosts_own_files_run_on_the_host_that_is_named(client):
    assert "swarm leave" in client.swarmlet(f"-H ssh://{host(client, 2)} system uninstall --dry-run", 1)

    output = client.swarmlet(f"-H ssh://{host(client, 2)} system uninstall --dry-run --force")

    assert "Would remove /etc/systemd/system/swarmlet.service" in output


def test_rm_with_uninstall_undoes_add(client):
    output = client.swarmlet("node rm --uninstall node2")

    assert "kept /var/lib/swarmlet" in output
    assert f"prod ssh://{host(client, 1)}\n" in client.swarmlet("context ls --format '{{.Name}} {{.Hosts}}'")
    assert client.sh("node2", "find /opt /usr/local/bin /etc/systemd -maxdepth 2 -name 'swarmlet*'") == ""
    assert client.swarmlet("node ls --format '{{.Hostname}} {{.ManagerStatus}}'") == "node1 Leader\n"
