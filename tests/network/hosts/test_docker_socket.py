"""Programs that mount Docker's socket, through a host's ordinary life. One lab; the tests run in order."""

import io
import shutil
import signal
import tarfile
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import docker
import pytest

from swarmlet.lab import cluster, engines
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing, root_file_system
from tests.network import traefik

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

NODE = "manager1"
IMAGE = "socket-test:1"
TRAEFIK_FLAGS = (
    '"--global.checkNewVersion=false", "--global.sendAnonymousUsage=false", '
    '"--providers.swarm.refreshSeconds=1"'
)
WHOAMI = "busybox mkdir /www; hostname >/www/index.html; trap exit TERM; httpd -f -p 80 -h /www & wait"
IDLE = ("sh", "-c", "trap exit TERM; sleep 3600 & wait")
WAIT_SECONDS = 180.0

# From outside, through the container's mount: busybox has no client for unix sockets.
ASK = """
import os, socket, sys
os.chroot(f"/proc/{sys.argv[1]}/root")
os.setgroups([int(sys.argv[4])]); os.setgid(int(sys.argv[3])); os.setuid(int(sys.argv[3]))
client = socket.socket(socket.AF_UNIX)
try:
    client.connect(sys.argv[2])
    client.sendall(b"GET /services HTTP/1.0\\r\\n\\r\\n")
    print(client.recv(99).split()[1].decode())
except OSError as error:
    print(error.strerror)
"""
# As one of the container's processes: in its control groups.
CREATE_CONFIG = """
import json, os, socket, sys
for line in open(f"/proc/{sys.argv[1]}/cgroup"):
    _, controllers, group = line.strip().split(":", 2)
    if os.path.exists(members := f"/sys/fs/cgroup/{controllers}{group}/cgroup.procs"):
        os.write(os.open(members, os.O_WRONLY), b"0")
body = json.dumps({"Name": sys.argv[2], "Data": "eA=="})
os.chroot(f"/proc/{sys.argv[1]}/root")
client = socket.socket(socket.AF_UNIX)
client.connect("/var/run/docker.sock")
head = "POST /configs/create HTTP/1.0\\r\\nContent-Type: application/json"
client.sendall(f"{head}\\r\\nContent-Length: {len(body)}\\r\\n\\r\\n{body}".encode())
print(client.recv(99).split()[1].decode())
"""


class Host:
    def __init__(self, commands: Commands) -> None:
        self.commands = commands
        self.lab = cluster.Lab.load(commands.directory)
        self.node = self.lab.layout.node(NODE)
        self.engine = docker.APIClient(f"unix://{self.node.directory / 'docker.sock'}", version="auto")
        self.has_traefik = False

    def on(self, *command: str) -> str:
        return self.commands.lab("exec", NODE, "--", *command).strip()

    def until(self, response, what):
        return self.commands.until(response, what, timeout=WAIT_SECONDS)

    def container(self, name: str) -> str:
        return self.until(lambda: self.engine.containers(filters={"name": name}), f"{name} runs")[0]["Id"]

    def send_request(
        self, name: str, path: str = "/var/run/docker.sock", *, user: int = 0, group: int = 0
    ) -> str:
        """The status of a request for the swarm's services at a container's socket, or the error."""
        pid = self.engine.inspect_container(self.container(name))["State"]["Pid"]
        return self.on("python3", "-c", ASK, str(pid), path, str(user), str(group))

    def page(self, name: str) -> str:
        request = urllib.request.Request(f"http://{self.node.address}/", headers={"Host": name})
        with suppress(OSError), urllib.request.urlopen(request, timeout=5) as response:
            return response.read().decode().strip()
        return ""

    def assert_traefik_follows(self, name: str) -> None:
        """A new rule, and a new task behind it."""
        if self.has_traefik:
            rule = f"traefik.http.routers.whoami.rule=Host(`{name}`)"
            update = ("service", "update", "--detach", "--no-resolve-image", "--hostname", name)
            self.commands.swarmlet(*update, "--label-add", rule, "site_whoami")
            self.until(lambda: self.page(name) == name, f"Traefik routes {name}")


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    try:
        image = root_file_system()
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--managers", "1", "--hosts", runtime="docker") as commands:
        host = Host(commands)
        with closing(host.engine):
            host.engine.import_image_from_data(image, repository=IMAGE)
            commands.swarmlet("swarm", "update", "--dispatcher-heartbeat", "30s")
            mount = ("--mount", "type=bind,source=//var/run/docker.sock,target=/var/run/docker.sock")
            directory = ("--mount", "type=bind,source=/var/run,target=/host,readonly")
            commands.create("agent", "--detach", *mount, *directory, IMAGE, *IDLE)
            label = ("--container-label", "io.swarmlet.docker-socket=engine")
            commands.create("bare", "--detach", *mount, *label, IMAGE, *IDLE)
            volume = f"{host.node.docker_socket}:/var/run/docker.sock"
            host.on("docker", "run", "-d", "--name=plain", "--restart=always", "-v", volume, IMAGE, *IDLE)
            yield host


def test_a_task_that_mounts_the_engine_socket_gets_the_swarm_socket_unless_it_opts_out(host: Host) -> None:
    stored = ("service", "inspect", "-f", "{{(index .Spec.TaskTemplate.ContainerSpec.Mounts 0).Source}}")

    assert [host.send_request("agent"), host.send_request("agent", "/host/docker.sock")] == ["200", "200"]
    assert host.send_request("bare") == "503"
    assert host.commands.swarmlet(*stored, "agent").strip() == "//var/run/docker.sock"


def test_users_in_the_container_need_the_group_of_the_engines_socket(host: Host) -> None:
    group = (host.node.directory / "docker.sock").stat().st_gid

    assert host.send_request("agent", user=100, group=group) == "200"
    assert host.send_request("agent", user=100, group=101) == "Permission denied"
    assert host.node.docker_socket.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("name", "author"), [("agent", "task:agent.1."), ("plain", "container:plain")])
def test_a_change_through_a_mounted_socket_is_attributed_to_the_container(host, name, author):
    pid = host.engine.inspect_container(host.container(name))["State"]["Pid"]

    assert host.on("python3", "-c", CREATE_CONFIG, str(pid), f"by-{name}") == "201"

    events = host.commands.rows(
        "system", "events", "--since", "1h", "--until", "0s", "--filter", "type=config"
    )
    authors = {each["Actor"]["Attributes"]["name"]: each["Actor"]["Attributes"]["author"] for each in events}
    assert authors[f"by-{name}"].startswith(author)


def test_docker_clients_see_a_terminals_line_ends_and_the_host_network(host):
    program = ("sh", "-c", "echo hello; trap exit TERM; sleep 3600 & wait")
    host.commands.create("terminal", "--detach", "--tty", "--network", "host", IMAGE, *program)

    with closing(docker.APIClient(f"unix://{host.node.docker_socket}", version="auto")) as client:
        logs = host.until(lambda: b"".join(client.service_logs("terminal", stdout=True)), "a line")
        service = client.inspect_service("terminal")
        client.remove_service("terminal")

    (network,) = service["Spec"]["TaskTemplate"]["Networks"]
    assert logs == b"hello\r\n"
    assert service["Endpoint"] == {"Spec": {"Mode": "vip"}, "VirtualIPs": [{"NetworkID": network["Target"]}]}


def test_the_traefik_stack_from_tutorials_routes_requests(host: Host) -> None:
    try:
        program = traefik.program()
    except EngineMissing as reason:
        pytest.skip(str(reason))
    image = io.BytesIO()
    with tarfile.open(fileobj=image, mode="w", dereference=True) as tar:
        tar.add(program, "traefik")
        # It needs no library, but the loader.
        for loader in Path("/").glob("lib*/ld-linux*"):
            tar.add(loader)
    with closing(docker.APIClient(host.lab.backend.engine_url(host.node), timeout=300)) as engine:
        entrypoint = f'ENTRYPOINT ["/traefik", {TRAEFIK_FLAGS}]'
        engine.import_image_from_data(image.getvalue(), "traefik", "v3", changes=[entrypoint])
        engine.import_image_from_data(root_file_system(), "traefik/whoami", changes=[f"CMD {WHOAMI}"])

    stack = str(Path(__file__).with_name("traefik.yml"))
    host.commands.swarmlet("stack", "deploy", "--detach", "--resolve-image", "never", "-c", stack, "site")

    assert host.container("site_whoami").startswith(
        host.until(lambda: host.page("whoami.localhost"), "a page")
    )
    host.has_traefik = True


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_clients_wait_through_a_restart_of_the_daemon_and_containers_keep_their_socket(
    host: Host, number: int
) -> None:
    names = ["agent", "plain", *(["site_traefik"] if host.has_traefik else [])]
    before = [host.container(name) for name in names]
    client = docker.APIClient(f"unix://{host.node.docker_socket}", version="1.41", timeout=WAIT_SECONDS)

    host.commands.kill_daemon(NODE, number)
    with closing(client), ThreadPoolExecutor() as pool:
        of_docker = pool.submit(client.services)
        of_swarmlet = pool.submit(host.commands.swarmlet, "--timeout", "80s", "service", "ls")
        host.commands.lab("start", NODE)

        assert "agent" in [service["Spec"]["Name"] for service in of_docker.result()]
        assert "agent" in of_swarmlet.result()
    assert [host.send_request("agent"), host.send_request("plain")] == ["200", "200"]
    host.assert_traefik_follows(f"after-signal-{number}")
    assert [host.container(name) for name in names] == before


def test_the_socket_works_after_a_restart_of_the_engine(host: Host) -> None:
    host.on("sh", "-c", "pid=$(cat /run/docker.pid); kill $pid; tail --pid=$pid -f /dev/null")
    assert not engines.engine_responds(host.node.directory / "docker.sock")
    host.commands.lab("start", NODE)

    assert [host.send_request("agent"), host.send_request("plain")] == ["200", "200"]
    host.assert_traefik_follows("after-the-engine")


def test_at_boot_the_socket_is_there_before_the_engine_starts_containers(host: Host) -> None:
    host.commands.lab("kill", NODE)
    host.commands.lab("start", NODE)

    assert [host.send_request("plain"), host.send_request("agent")] == ["200", "200"]
    host.assert_traefik_follows("after-the-boot")


def test_a_task_is_replaced_if_its_mounted_socket_was_recreated(host: Host) -> None:
    before, other = host.container("agent"), host.container("bare")

    host.commands.kill_daemon(NODE, signal.SIGTERM)
    shutil.rmtree(host.node.directory / "swarmlet.d")
    host.node.docker_socket.unlink()
    host.commands.lab("start", NODE)

    host.until(lambda: host.container("agent") != before, "another task")
    assert host.send_request("agent") == "200"
    assert "mounted was replaced" in host.commands.swarmlet("service", "ps", "--no-trunc", "agent")
    assert host.container("bare") == other
