"""A lab whose acts change the swarm and the model alike, with a machine outside of the swarm.

Nothing leads out of it. Its link to this machine is removed, and probes start only in its own namespaces.
"""

import asyncio
import json
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_interface
from pathlib import Path

import docker
import pytest

from swarmlet.lab import cluster, hostinit, hosts
from tests import host_files
from tests.clusters.overlay_lab import PYTHON, SERVICE_LABEL, inside, python_mounts
from tests.e2e.labs import running_hosts
from tests.network import faults
from tests.network.namespace_hosts import has_ipv6
from tests.network.reachability import kernel, server
from tests.network.reachability.model import (
    INGRESS,
    NO_NETWORK,
    OUTSIDE,
    SERVER_PORTS,
    Addresses,
    Endpoint,
    Node,
    Swarm,
)

IMAGE = "swarmlet.invalid/reachability:1"
MANAGER, WORKER, PROCESS_NODE = "manager1", "worker1", "worker2"
WAIT_SECONDS = 180.0
_OUTSIDE_HOST_NUMBER = 200


@dataclass
class Survey:
    """What the kernel has at one moment."""

    time: float = field(default_factory=time.monotonic)
    addresses: Addresses = field(default_factory=Addresses)
    paths: dict = field(default_factory=dict)
    """The network namespace of each source."""
    listeners: dict = field(default_factory=dict)
    """By node."""
    destinations: set = field(default_factory=set)
    ports: set = field(default_factory=set)


class TableLab:
    def __init__(self, commands):
        self.commands = commands
        self.lab = cluster.Lab.load(commands.directory)
        self.switch = faults.switch_of(self.lab)
        # Hosts see /tmp.
        self.datagram_log = commands.directory.parent / "datagrams"
        self.datagram_log.touch()
        self.outside_address = (
            f"{self.switch.hosts[MANAGER].address.rpartition('.')[0]}.{_OUTSIDE_HOST_NUMBER}"
        )
        nodes = {
            name: Node(_link_addresses(host.address), is_manager=name == MANAGER)
            for name, host in self.switch.hosts.items()
        }
        with self._engine(WORKER) as engine:
            major_version = int(engine.version()["Version"].partition(".")[0])
        self.swarm = Swarm(nodes, gateway=WORKER, is_engine_before_28=major_version < 28)
        self._outside_pid = 0
        self._subnets = [INGRESS]
        self._previous_specs = {}
        self._virtual_ips = {}

    def swarmlet(self, *words, **options):
        return self.commands.swarmlet(*words, timeout=WAIT_SECONDS, **options)

    def on(self, node, *command):
        return self.commands.lab("exec", node, "--", *command)

    # Acts

    def create_network(self, network):
        self._subnets += network.subnets
        self.swarmlet(
            *("network", "create", "--driver=overlay", "--attachable", "--ipv6"),
            *(f"--subnet={subnet}" for subnet in network.subnets),
            *(["--internal"] if network.is_internal else []),
            network.name,
        )

    def create(self, service):
        if service.nodes == (PROCESS_NODE,):
            mounts = {}
            command = self._server(host_files.visible(server.__file__), "{{.Task.Address}}")
        else:
            mounts = python_mounts(server.__file__)
            command = self._server(inside(server.__file__), "::")
        self.swarmlet(
            *("service", "create", "--no-resolve-image", f"--name={service.name}", "--mode=global"),
            *("--update-monitor=500ms", "--rollback-monitor=500ms", "--update-parallelism=0"),
            *(
                f"--constraint=node.hostname!={node}"
                for node in self.swarm.nodes
                if node not in service.nodes
            ),
            *(f"--network={network.name}" for network in service.networks),
            *(f"--publish={_port_option(port)}" for port in service.ports),
            *(f"--mount=type=bind,source={path},target={target},readonly" for target, path in mounts.items()),
            *([f"--mount=type=bind,source={self.datagram_log},target={self.datagram_log}"] if mounts else []),
            "--env=NAME={{.Service.Name}}@{{.Node.Hostname}}",
            *(IMAGE, *command),
        )
        self._record(service)

    def run_container(self, container):
        """Starts a standalone container, on its overlay or else on the engine's default bridge."""
        (node,) = container.nodes
        binds = [f"{path}:{target}:ro" for target, path in python_mounts(server.__file__).items()]
        network = container.networks[0].name if container.networks else "bridge"
        with self._engine(node) as engine:
            self.commands.until(lambda: engine.networks(names=[network]), f"{node} has {network}")
            engine.create_container(
                IMAGE,
                self._server(inside(server.__file__), "::"),
                environment={"NAME": str(Endpoint(node, container.name))},
                name=container.name,
                host_config=engine.create_host_config(
                    network_mode=network, binds=[*binds, f"{self.datagram_log}:{self.datagram_log}"]
                ),
            )
            engine.start(container.name)
        self.swarm.services[container.name] = container

    def update(self, name, **changes):
        """Gives a service other `ports` or `networks`."""
        old = self._previous_specs[name] = self.swarm.services[name]
        new = replace(old, **changes)
        self.swarmlet(
            *("service", "update", "--no-resolve-image"),
            *(f"--publish-rm={_port_option(port)}" for port in old.ports if port not in new.ports),
            *(f"--publish-add={_port_option(port)}" for port in new.ports if port not in old.ports),
            *(f"--network-rm={network.name}" for network in old.networks if network not in new.networks),
            *(f"--network-add={network.name}" for network in new.networks if network not in old.networks),
            name,
        )
        self._record(new)

    def roll_back(self, name):
        self.swarmlet("service", "rollback", name)
        self._record(self._previous_specs.pop(name))

    def remove(self, name):
        self.swarmlet("service", "rm", name)
        del self.swarm.services[name]

    def drop_outside(self, node, *, is_on):
        # Engines before 27 make the chain for IPv4 only.
        self.on(node, "sh", "-c", "ip6tables -S DOCKER-USER 2>&1 || ip6tables -N DOCKER-USER")
        for program, address in zip(
            ("iptables", "ip6tables"), _link_addresses(self.outside_address), strict=True
        ):
            rule = f"DOCKER-USER -s {address} -m conntrack --ctstate NEW -j DROP"
            self.on(node, program, "-I" if is_on else "-D", *rule.split())
        self.swarm.nodes[node].drops_outside = is_on

    def stop_daemon(self, node):
        asyncio.run(self.lab.stop_daemon(node))
        self.swarm.nodes[node].has_daemon = False

    def start_daemon(self, node):
        self.swarmlet("lab", "start", node)
        self.swarm.nodes[node].has_daemon = True

    def restart_daemon(self, node, option, value):
        self.stop_daemon(node)
        directory = self.lab.layout.node(node).directory
        plan = hostinit.Plan.load(directory)
        command = plan.services[-1].command
        command[command.index(option) + 1] = value
        plan.save(directory)
        self.start_daemon(node)

    def run_tasks_as_processes(self, node):
        self.restart_daemon(node, "--runtime", "process")
        self.swarm.nodes[node].has_overlays = False

    def leave(self, node):
        """The node's tasks end. Its standalone containers lose their overlays, and keep running."""
        self.swarmlet("swarm", "leave", node=node)
        self.swarm.nodes[node].is_member = False
        for name, service in self.swarm.services.items():
            if name in self._virtual_ips:
                self.swarm.services[name] = replace(service, nodes=tuple(set(service.nodes) - {node}))
            elif service.nodes == (node,) and service.networks:
                self.swarm.services[name] = replace(service, networks=(NO_NETWORK,))

    # Observations

    def survey(self):
        """Waits until exactly the model's containers run, and reads all namespaces."""
        nodes = self.swarm.nodes
        tasks = {task for task in self.swarm.tasks() if nodes[task.host].has_overlays}
        sandboxes = self.commands.until(
            lambda: (running := self._sandboxes()).keys() == tasks and running,
            f"only {sorted(map(str, tasks))} run",
            timeout=WAIT_SECONDS,
        )
        survey = Survey()
        by_endpoint = survey.addresses.by_endpoint
        survey.paths[OUTSIDE] = Path(f"/proc/{self._outside_pid}/ns/net")
        by_endpoint[OUTSIDE] = set(_link_addresses(self.outside_address))
        for name in nodes:
            self._survey_node(name, survey)
        for task, sandbox in sandboxes.items():
            pid = self.switch.hosts[task.host].first_pid
            state = kernel.read_namespace(pid, sandbox)
            survey.paths[task] = Path(f"/proc/{pid}/root{sandbox}")
            by_endpoint[task] = {address for address in state.addresses if not address.is_loopback}
            survey.ports |= {port for _, address, port in state.listeners if not address.is_loopback}
            survey.destinations |= set(filter(self._is_on_overlay, state.rule_addresses))
        survey.addresses.services_by_virtual_ip = {
            address: name for name in self.swarm.services for address in self._virtual_ips.get(name, ())
        }
        survey.destinations.update(survey.addresses.services_by_virtual_ip, *by_endpoint.values())
        return survey

    def _survey_node(self, name, survey):
        pid = self.switch.hosts[name].first_pid
        host = kernel.read_namespace(pid, "/proc/1/ns/net")
        # Those of the overlays and of the routing mesh.
        others = [
            kernel.read_namespace(pid, f"/run/netns/{path.name}")
            for path in Path(f"/proc/{pid}/root/run/netns").iterdir()
        ]
        by_endpoint = survey.addresses.by_endpoint
        survey.paths[Endpoint(name)] = Path(f"/proc/{pid}/ns/net")
        by_endpoint[Endpoint(name)] = host.addresses
        survey.listeners[name] = host.listeners.union(*(state.listeners for state in others))
        survey.addresses.listeners |= {(name, protocol, port) for protocol, _, port in host.listeners}
        survey.ports.update((port for *_, port in survey.listeners[name]), host.rule_ports)
        for state in others:
            survey.ports |= state.rule_ports
            survey.destinations.update(state.addresses, filter(self._is_on_overlay, state.rule_addresses))
        survey.destinations |= {address for _, address, _ in host.listeners if not address.is_unspecified}
        for task in self.swarm.tasks():
            if task.host == name and not self.swarm.nodes[name].has_overlays:
                by_endpoint[task] = {address for _, address, port in host.listeners if port in SERVER_PORTS}

    def _sandboxes(self):
        """Returns the path of each running container's network namespace on its host."""
        sandboxes = {}
        for node in self.swarm.nodes:
            with self._engine(node) as engine:
                for container in engine.containers():
                    name = container["Labels"].get(SERVICE_LABEL, container["Names"][0][1:])
                    settings = engine.inspect_container(container["Id"])["NetworkSettings"]
                    sandboxes[Endpoint(node, name)] = settings["SandboxKey"]
        return sandboxes

    def _is_on_overlay(self, address):
        return any(address in subnet for subnet in self._subnets)

    def _record(self, service):
        """Notes a service's spec, and its virtual IPs: the kernel has these too, but not whose they are."""
        self.swarm.services[service.name] = service
        (inspected,) = json.loads(self.swarmlet("service", "inspect", service.name))
        virtual_ips = inspected["Endpoint"].get("VirtualIPs") or ()
        self._virtual_ips[service.name] = {ip_interface(entry["Addr"]).ip for entry in virtual_ips}

    def _engine(self, node):
        return docker.APIClient(f"unix://{self.commands.directory / node / 'docker.sock'}", version="auto")

    def _server(self, program, address, python=PYTHON):
        return [python, "-I", "-S", program, address, str(self.datagram_log), *map(str, SERVER_PORTS)]

    @contextmanager
    def outside_machine(self):
        """Puts `OUTSIDE` at the switch for the block, in place of this machine."""
        hosts.unplug("machine", self.switch.pid)
        command = ["env", f"NAME={OUTSIDE}", *self._server(server.__file__, "::", sys.executable)]
        unshare = ["unshare", "--net", "sh", "-c", 'echo && exec "$@"', "sh"]
        with subprocess.Popen([*unshare, *command], stdout=subprocess.PIPE) as process:
            try:
                process.stdout.readline()
                self._outside_pid = process.pid
                machine = hosts.Host(
                    OUTSIDE.host, self.outside_address, self.commands.directory, OUTSIDE.host
                )
                hosts.plug(machine, self.switch.pid, process.pid, "up")
                gateway = self.switch.hosts[self.swarm.gateway].address
                _run_in(
                    process.pid,
                    "ip address flush dev lo; ip link set lo down;"
                    "echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet;"
                    f"ip route add default via {gateway};"
                    f"ip -6 route add default via {hosts.ipv6_of(gateway)}",
                )
                self._assert_closed()
                yield
            finally:
                process.kill()

    def _assert_closed(self):
        """Asserts that the switch connects only the lab's hosts, and that the nodes have no gateway."""
        links = json.loads(_run_in(self.switch.pid, "ip -json link show master br0"))
        assert {link["ifname"] for link in links} == {OUTSIDE.host, *self.swarm.nodes}
        for host in self.switch.hosts.values():
            assert " via " not in _run_in(host.first_pid, "ip route show table all; ip -6 route")


@contextmanager
def running_table_lab(*, workers=1):
    if not has_ipv6():
        pytest.skip("this machine has no IPv6")
    with running_hosts("--managers=1", f"--workers={workers}", images=[IMAGE]) as commands:
        lab = TableLab(commands)
        # The probes may keep the daemons from the processors for a while.
        lab.swarmlet("swarm", "update", "--dispatcher-heartbeat=10s")
        # As on installed hosts. A lab's daemons would listen on one address only.
        for node in reversed(lab.swarm.nodes):
            lab.restart_daemon(node, "--listen-addr", "0.0.0.0:2377")
        with lab.outside_machine():
            yield lab


def _link_addresses(ipv4):
    return ip_address(ipv4), ip_address(hosts.ipv6_of(ipv4))


def _port_option(port):
    options = {key: value for key, value in vars(port).items() if value}
    return ",".join(f"{key}={value}" for key, value in options.items())


def _run_in(pid, script):
    return subprocess.check_output([*hosts.in_network_of(pid), "sh", "-ec", script], text=True)
