"""The switch between machines, and the forwarding of host ports to published ports."""

import asyncio
import contextlib
import fcntl
import itertools
import select
import socket
import termios
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.lab import layout, pidfiles
from swarmlet.lab.vms import ports, seed, switch
from swarmlet.lab.vms.cluster import VmLab
from swarmlet.lab.vms.forwarder import Balancer
from tests.freeport import free_port


class Wire:
    """What a machine's QEMU is to the switch."""

    def __init__(self, path):
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(60)
        self.socket.connect(str(path))

    def send(self, text):
        self.socket.sendall((60).to_bytes(4) + text.encode().ljust(60))

    def receive(self):
        return self.socket.recv(64, socket.MSG_WAITALL)[4:].decode().strip()

    def hears_from(self, other):
        """Returns the frames that came before one of the other's, which it repeats until one arrives."""
        heard, mark = [], f"mark {next(MARKS)}"
        while mark not in heard:
            other.send(mark)
            while select.select([self.socket], [], [], 0.05)[0]:
                heard.append(self.receive())
        return [text for text in heard if not text.startswith("mark")]


MARKS = itertools.count()


@pytest.fixture
def plan(real_qemu, lab_directory):
    """Of a lab whose switch runs."""
    made = layout.plan(lab_directory, managers=3, workers=0, runtime="docker", network=switch.NETWORK)
    for directory in (pidfiles.directory(lab_directory), *(node.directory for node in made.nodes)):
        directory.mkdir(parents=True)
    switch.Switch(made).start(real_qemu)
    return made


@pytest.mark.integration
def test_a_new_port_takes_a_connection_at_once(plan):
    hub = switch.Switch(plan)

    # QEMU begins to listen in a thread of its own, which is only sometimes late.
    for _ in range(100):
        with Wire(hub.plug(plan.nodes[0])).socket as connection:
            assert connection.getpeername().endswith("link.sock")


def test_a_machine_that_sent_frames_while_alone_reaches_those_that_boot_later(plan):
    hub = switch.Switch(plan)
    one = Wire(hub.plug(plan.nodes[0]))
    one.send("alone")
    # Until the switch has read it.
    while fcntl.ioctl(one.socket, termios.TIOCOUTQ, bytes(4)) != bytes(4):
        pass

    two = Wire(hub.plug(plan.nodes[1]))

    assert two.hears_from(one) == []


@pytest.mark.integration
def test_a_partitioned_machine_neither_sends_nor_receives_even_after_a_boot(plan):
    hub = switch.Switch(plan)
    one, two, three = (Wire(hub.plug(node)) for node in plan.nodes)
    two.hears_from(one), three.hears_from(one)

    hub.cut(plan.nodes[2])
    three.socket.close()
    three = Wire(hub.plug(plan.nodes[2]))
    three.send("from the cut one")
    one.send("to all")

    assert two.hears_from(one) == ["to all"]
    assert hub.cut_nodes() == {"manager3"}
    hub.heal(plan.nodes[2])
    assert three.hears_from(one) == []
    assert two.hears_from(three) == []


@pytest.mark.integration
async def test_a_paused_machine_does_not_hold_up_the_frames_of_the_others(plan):
    hub, lab, node = switch.Switch(plan), VmLab(plan), plan.nodes[2]
    one, two, three = (Wire(hub.plug(each)) for each in plan.nodes)
    two.hears_from(one), three.hears_from(one)
    pidfiles.spawn(plan.directory, node.directory, ["sleep", "600"], log=node.directory / "log")

    await lab.pause(node.name)
    await lab.heal(node.name)

    # More than the socket of the paused one holds.
    for _ in range(2000):
        one.send("frame")
        assert two.receive().startswith(("frame", "mark"))
    await lab.resume(node.name)
    assert three.hears_from(two) == []


@pytest.fixture
async def backends(tmp_path_factory):
    directory = tmp_path_factory.mktemp("b")
    async with contextlib.AsyncExitStack() as stack:

        async def start(name):
            async def answer(reader, writer):
                writer.write(name.encode() + await reader.read())
                writer.close()

            await stack.enter_async_context(await asyncio.start_unix_server(answer, directory / name))
            return directory / name

        yield start


async def ask(port):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        writer.write(b"?")
        writer.write_eof()
        return (await reader.read()).decode()


async def test_connections_go_to_the_nodes_in_turn_and_skip_one_without_power(backends, tmp_path):
    balancer, port = Balancer(), free_port()

    assert await balancer.serve({port: [await backends("a"), await backends("b"), tmp_path / "off"]}) == {}

    assert [await ask(port) for _ in range(4)] == ["a?", "b?", "a?", "a?"]
    await balancer.serve({})
    with pytest.raises(ConnectionRefusedError):
        await ask(port)


async def test_a_taken_port_is_reported_and_served_once_it_is_free(backends):
    balancer = Balancer()
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        desired = {port: [await backends("a")]}

        assert await balancer.serve(desired) == {
            port: f"cannot listen on port {port}: Address already in use"
        }

    assert await balancer.serve(desired) == {}
    assert await ask(port) == "a?"
    await balancer.serve({})


@pytest.mark.parametrize(
    ("of_host", "of_machine"),
    [
        ("http://proxy.example:3128", "http://proxy.example:3128"),
        ("http://ann:secret@localhost:3128/", "http://ann:secret@192.168.76.2:3128/"),
        ("127.0.0.1:8118", "http://192.168.76.2:8118"),
        ("http://localhost.example", "http://localhost.example"),
    ],
)
def test_a_machine_uses_the_hosts_proxy_except_for_other_machines(monkeypatch, of_host, of_machine):
    plan = layout.plan(Path("/lab"), managers=2, workers=0, runtime="docker", network=switch.NETWORK)
    monkeypatch.setattr(seed.urllib.request, "getproxies", lambda: {"https": of_host, "no": ".corp"})

    found = seed.proxy_variables(plan)

    assert found["https_proxy"] == found["HTTPS_PROXY"] == of_machine
    assert found["no_proxy"] == "localhost,127.0.0.1,192.168.77.1,192.168.77.2,.corp"


def a_service(name, *configs):
    return pb.Service(id=name, spec=pb.ServiceSpec(name=name), endpoint=pb.Endpoint(ports=configs))


def test_published_ports_are_listed_with_their_host_address():
    def config(number, mode=pb.PUBLISH_MODE_INGRESS, protocol=pb.PORT_PROTOCOL_TCP):
        return pb.PortConfig(published_port=number, publish_mode=mode, protocol=protocol)

    on_host = [config(80, pb.PUBLISH_MODE_HOST), config(443, pb.PUBLISH_MODE_HOST)]
    services = [
        a_service("web", config(8080)),
        a_service("router", *on_host),
        a_service("dns", config(5353, protocol=pb.PORT_PROTOCOL_UDP)),
    ]
    status = pb.TaskStatus(state=pb.TASK_STATE_RUNNING, port_status=pb.PortStatus(ports=on_host))
    task = pb.Task(service_id="router", node_id="2", status=status, desired_state=pb.TASK_STATE_RUNNING)

    found = ports.published(services, [task], {"1": "manager1", "2": "manager2"})

    assert [port.row() for port in found] == [
        ("router", "80/tcp", "not forwarded: port 8080 leads to web", ""),
        ("router", "443/tcp", "127.0.0.1:8443", "manager2"),
        ("dns", "5353/udp", "not forwarded: only TCP is forwarded", ""),
        ("web", "8080/tcp", "127.0.0.1:8080", "manager1, manager2"),
    ]
