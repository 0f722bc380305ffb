"""A lab of three managers that holds idle connections to tasks over every data path."""

import errno
import json
import os
import select
import signal
import socket
import ssl
import time
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from swarmlet.lab import hosts
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.netlink.sockets import destroy, waiting_sockets
from tests.clusters.overlay_lab import SERVICE_LABEL, container_namespace
from tests.e2e.labs import running_lab
from tests.engine.engine import EngineMissing
from tests.network import faults, postgres, traefik
from tests.network.https.router_lab import WAIT_SECONDS, RouterLab
from tests.network.namespace_hosts import has_ipv6

NODES = ("manager1", "manager2", "manager3")
IMAGE = "swarmlet.invalid/postgres:1"
TARGET = 8000
PORTS = {"web": (8080, 8081), "pinned": (8090, 8091)}
"""The published ports of each service. The second preserves its clients' addresses."""
_PAST_PROBLEMS = ("gaps", "elections", "slow-disk-")
"""`status` lists these for ten minutes or an hour after the third failure of a kind."""
_GREETING = (
    "while read line && [ ${#line} -gt 1 ]; do :; done; "
    r'printf "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n<$NODE>\n"; exec busybox cat'
)
_SERVER = f"trap exit TERM; busybox nc -ll -p {TARGET} -e sh -c '{_GREETING}' & wait"
_WORKER = """psql=$(echo /usr/lib/postgresql/*/bin/psql)
trap exit TERM
while :; do
  (echo "begin; lock table rows; select 'has the lock';"; busybox sleep 3600) | $psql -Atq -h db -U postgres
  busybox sleep 1
done & wait"""


@dataclass
class IdleConnection:
    """An open connection to a server that has named its node, and echoes from now on."""

    path: str
    node: str
    socket: socket.socket

    def __repr__(self):
        return f"{self.path} to {self.node}"

    def has_ended(self):
        """Returns whether a client that only reads has seen the connection close or reset."""
        while select.select([self.socket], [], [], 0)[0]:
            self.socket.settimeout(1)
            try:
                if not self.socket.recv(4096):
                    return True
            except TimeoutError:
                return False
            except OSError:
                return True
        return False

    def works(self):
        if self.path == "route":
            # The router reads no more from a client that has sent its request.
            return not self.has_ended()
        try:
            self.socket.settimeout(WAIT_SECONDS)
            self.socket.sendall(b"!")
            return self.socket.recv(1) == b"!"
        except OSError:
            return False


class IdleConnectionLab(RouterLab):
    has_router = False

    def serve(self, name, *flags):
        plain, preserving = PORTS[name]
        self.swarmlet(
            *("service", "create", "--no-resolve-image", f"--name={name}", "--update-monitor=500ms"),
            *("--env=NODE={{.Node.Hostname}}", "--network=inner", f"--publish={plain}:{TARGET}"),
            f"--publish=published={preserving},target={TARGET},source=preserve",
            *([f"--route={name}.test:{TARGET}"] if self.has_router else []),
            *(*flags, IMAGE, "sh", "-c", _SERVER),
        )

    def namespace(self, node, service):
        return closing(Namespace(container_namespace(self.lab, node, service)))

    def addresses_of(self, service):
        """The service's virtual IPs on the inner network, and its tasks' addresses there."""
        network = json.loads(self.swarmlet("network", "inspect", "inner"))[0]["Id"]
        (inspected,) = json.loads(self.swarmlet("service", "inspect", service))
        virtual = [vip["Addr"] for vip in inspected["Endpoint"]["VirtualIPs"] if vip["NetworkID"] == network]
        tasks = json.loads(self.swarmlet("inspect", *(task["ID"] for task in self.commands.tasks(service))))
        attachments = (attachment for task in tasks for attachment in task["NetworksAttachments"])
        own = [
            text
            for attachment in attachments
            if attachment["Network"]["ID"] == network
            for text in attachment["Addresses"]
        ]
        return [[text.partition("/")[0] for text in some] for some in (virtual, own)]

    @contextmanager
    def connections(self, service, entry):
        """Connects to each task by every path: from a container on the node `entry`, and through it."""
        virtual, own = self.addresses_of(service)
        nodes = {task["Node"] for task in self.commands.tasks(service)}
        outside, (plain, preserving) = self.addresses[entry], PORTS[service]
        with ExitStack() as stack:
            caller = stack.enter_context(self.namespace(entry, "caller"))

            def from_container(address):
                return caller.call(partial(socket.create_connection, (address, TARGET), WAIT_SECONDS))

            paths = {f"service address {vip}": partial(from_container, vip) for vip in virtual}
            paths["published port"] = partial(socket.create_connection, (outside, plain), WAIT_SECONDS)
            paths["source=preserve"] = partial(socket.create_connection, (outside, preserving), WAIT_SECONDS)
            if has_ipv6():
                address = hosts.ipv6_of(outside), plain
                paths["published port over IPv6"] = partial(socket.create_connection, address, WAIT_SECONDS)
            if self.has_router:
                paths["route"] = partial(_through_router, outside, f"{service}.test")

            def keep(path, connect):
                # One for each task: a path on probation takes hundreds of attempts.
                kept = _greeted(path, stack.enter_context(connect()), f"{service}.test")
                if found.setdefault((path, kept.node), kept) is not kept:
                    kept.socket.close()
                return kept.node

            def reaches_all(path, connect):
                return {keep(path, connect) for _ in nodes} == nodes

            found = {}
            for path, connect in paths.items():
                self.until(partial(reaches_all, path, connect), f"{path} leads to all tasks")
            for address in own:
                keep(f"task's address {address}", partial(from_container, address))
            yield list(found.values())

    def clients_of(self, service, node):
        """How many connections the servers in this task have."""
        with self.namespace(node, service) as namespace:
            return sum(connection.ends.own_port == TARGET for connection in namespace.call(waiting_sockets))

    def abort_clients_of(self, service, node):
        """Destroys the server side of the task's connections, as the server's own timeout would."""
        with self.namespace(node, service) as namespace:
            namespace.call(
                lambda: destroy(
                    connection for connection in waiting_sockets() if connection.ends.own_port == TARGET
                )
            )

    def until_ended(self, connections):
        def still_open():
            connections[:] = [connection for connection in connections if not connection.has_ended()]
            return connections

        connections = list(connections)
        assert connections
        try:
            self.until(lambda: not still_open(), "the connections have ended")
        except AssertionError as error:
            raise AssertionError(f"still open: {connections}") from error

    def roles(self, *, victim):
        """Returns the node to fail (`victim` is "leader" or "follower"), and another follower."""
        leader = self.commands.leader()
        followers = [node for node in NODES if node != leader]
        return (leader if victim == "leader" else followers[1]), followers[0]

    def present_problems(self):
        """The titles of the problems that `status` lists, except those that only count earlier failures."""
        done = self.commands.binary("status", "--format", "json")
        if not done.stdout or not (report := json.loads(done.stdout))["Current"]:
            return [done.stderr.decode()]
        return [each["Title"] for each in report["Problems"] if not each["ID"].startswith(_PAST_PROBLEMS)]

    def until_healthy(self):
        """Waits until the swarm has recovered, and ensures that `web` has a replica on each node."""
        self.commands.use_live_manager()
        try:
            self.until(lambda: not self.present_problems(), "the swarm has recovered")
        except AssertionError as error:
            raise AssertionError(f"status lists: {self.present_problems()}") from error
        self.until(lambda: len(self.commands.tasks("web")) == len(NODES), "web has all its replicas")
        if {task["Node"] for task in self.commands.tasks("web")} != set(NODES):
            self.swarmlet("service", "rebalance", "web")

    @contextmanager
    def heartbeats(self, period):
        """Sets the heartbeat period for the block. The lab's usual one is long, to suit a busy machine."""
        self.swarmlet("swarm", "update", "--dispatcher-heartbeat", period)
        try:
            yield
        finally:
            self.commands.use_live_manager()
            self.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")

    @contextmanager
    def without_power(self, node):
        self.commands.lab("kill", node)
        try:
            self.commands.use_live_manager()
            yield
        finally:
            self.commands.lab("start", node)

    @contextmanager
    def cut_off(self, node):
        """As `faults.cut`, but by the hosts' own firewalls, which also work in the kernel of `tests.ipvs`."""
        switch, others = faults.switch_of(self.lab), [other for other in NODES if other != node]
        with ExitStack() as stack:
            for name, senders in {node: others, **dict.fromkeys(others, (node,))}.items():
                stack.enter_context(faults.firewall(switch, name, senders, ""))
            yield

    @contextmanager
    def unplugged(self, node):
        """Takes the node's link down for the block. Unlike `cut_off`, this affects outside clients too."""
        self.commands.lab("cut", node)
        try:
            yield
        finally:
            self.commands.lab("heal", node)

    @contextmanager
    def frozen_daemon(self, node):
        (pid,) = self.lab.daemon_pids(node)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def is_down(self, node, *, asking):
        rows = self.commands.rows("node", "ls", node=asking)
        return any(row["Hostname"] == node and row["Status"] == "Down" for row in rows)

    def in_container(self, node, service, script):
        container = f"$(docker ps --quiet --filter=label={SERVICE_LABEL}={service} | head -n 1)"
        return self.on(node, "sh", "-c", f'docker exec {container} sh -c "$0"', script)


def _through_router(address, name):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context.wrap_socket(socket.create_connection((address, 443), WAIT_SECONDS), server_hostname=name)


def _greeted(path, connection, name):
    connection.sendall(f"GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n".encode())
    received = b""
    while b">\n" not in received:
        if not (more := connection.recv(4096)):
            raise ConnectionResetError(errno.ECONNRESET, f"{path} gave {received!r}")
        received += more
    return IdleConnection(path, received.partition(b"<")[2].partition(b">")[0].decode(), connection)


@contextmanager
def running_idle_connection_lab(directory, *, has_router):
    """Yields a lab in which `web` has a replica on each node, and `pinned` one with a volume on the last."""
    image = directory / "image.tar"
    try:
        postgres.write_image(image)
        if has_router:
            traefik.program()
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--managers=3", "--hosts", runtime="docker") as commands:
        lab = IdleConnectionLab(commands)
        lab.has_router = has_router
        lab.lab.load_image(image, IMAGE)
        if has_router:
            traefik.use_as_router(commands)
        lab.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")
        lab.swarmlet("network", "create", "--driver=overlay", *(["--ipv6"] if has_ipv6() else []), "inner")
        lab.swarmlet(
            *("service", "create", "--no-resolve-image", "--name=caller", "--mode=global", "--network=inner"),
            *("--update-monitor=500ms", IMAGE, "sh", "-c", "trap exit TERM; busybox sleep 86400 & wait"),
        )
        lab.serve("web", "--replicas=3")
        on_last = f"--constraint=node.hostname=={NODES[-1]}"
        lab.serve("pinned", on_last, "--pin-volumes", "--mount=source=pinned,target=/data")
        yield lab


# ---- scenarios that both balancers pass


def power_loss_ends_the_connections_of_its_tasks_and_no_others(lab, victim):
    lab.until_healthy()
    lost, entry = lab.roles(victim=victim)

    with lab.connections("web", entry) as kept, lab.without_power(lost):
        lab.until_ended(connection for connection in kept if connection.node == lost)

        assert [connection for connection in kept if connection.node != lost and not connection.works()] == []


def connections_to_the_only_task_survive_a_partition(lab, seconds):
    """Partitions a node for at least `seconds`, and until the connections to its `web` replica have ended."""
    lab.until_healthy()
    entry, away = NODES[0], NODES[-1]

    with lab.connections("pinned", entry) as only, lab.connections("web", entry) as replicas:
        with lab.cut_off(away):
            began = time.monotonic()
            lab.until_ended(connection for connection in replicas if connection.node == away)
            time.sleep(max(began + seconds - time.monotonic(), 0))

        assert [connection for connection in only if not connection.works()] == []
        lab.until(
            lambda: lab.clients_of("web", away) == 0, "the replica's server knows that its clients left"
        )


def a_successor_gets_the_lock_of_a_worker_that_has_lost_power(lab):
    lab.until_healthy()
    lost, home = lab.roles(victim="follower")
    create = ("service", "create", "--no-resolve-image", "--network=inner", "--update-monitor=500ms")
    lab.swarmlet(*create, "--name=db", "--user=70", f"--constraint=node.hostname=={home}", IMAGE, "/start")
    query = "/usr/lib/postgresql/*/bin/psql -Atc 'select 1' -h db -U postgres || :"
    lab.until(lambda: lab.in_container(home, "caller", query).strip() == "1", "the database answers")
    others = [node for node in NODES if node != lost]
    for node in others:
        lab.swarmlet("node", "update", "--availability=pause", node)
    lab.swarmlet(*create, "--name=worker", IMAGE, "sh", "-c", _WORKER)
    for node in others:
        lab.swarmlet("node", "update", "--availability=active", node)

    def has_lock(node):
        containers = f"docker ps --quiet --filter=label={SERVICE_LABEL}=worker"
        return "has the lock" in lab.on(node, "sh", "-c", f"{containers} | xargs -r -n 1 docker logs 2>&1")

    lab.until(lambda: has_lock(lost), "the worker has the lock")
    with lab.without_power(lost):
        lab.until(lambda: any(map(has_lock, others)), "its successor has the lock")
    lab.swarmlet("service", "rm", "worker", "db")
