"""`node upgrade` of swarms that earlier releases have set up, on machines with systemd."""

import signal
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmlet.api.releases import OLDEST_PEER
from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import why_not
from tests.deploy.wheels import pack_requirements
from tests.engine.engine import EngineMissing, root_file_system
from tests.network import restic
from tests.pebble import machine_address
from tests.released import sources
from tests.unit.compose.up.temporary_projects import write

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

NODES = ("node1", "node2")
IMAGE = "swarmlet.invalid/web:1"
SHOP = {
    "compose.yaml": """
        services:
          web:
            build: image
            command: sleep 3600
            init: true
            volumes: ["./site:/site"]
          db:
            image: swarmlet.invalid/web:1
            command: sleep 3600
            init: true
            volumes: ["data:/data"]
            x-swarmlet: {backup: {cron: "0 3 * * *"}}
        volumes: {data: {}}
        """,
    "image/Dockerfile": f"FROM {IMAGE}\nCOPY version /\n",
    "image/version": "built\n",
    "site/page": "first\n",
}
# With Debian's Python, as 0.1 needs os.memfd_create, which some other builds lack.
BY_HAND = """
    mkdir -p /opt/old; tar -xC /opt/old; cd /opt/old
    /usr/bin/python3 -m venv /opt/swarmlet; /opt/swarmlet/bin/pip install -q --no-deps /srv/wheels/*.whl
    echo /opt/old >$(echo /opt/swarmlet/lib/*/site-packages)/old.pth
    program=/opt/swarmlet/bin/swarmlet
    printf '#!/opt/swarmlet/bin/python\\nfrom swarmlet.__main__ import main\\nmain()\\n' >$program
    chmod +x $program; ln -s $program /usr/local/bin/
    cp packaging/systemd/swarmlet.service /etc/systemd/system/
    groupadd --system swarmlet; mkdir /run/swarmlet; systemctl daemon-reload; systemctl enable --now swarmlet
"""


def by_hand_with_0_1(client, manager, worker):
    """Returns the user who upgrades."""
    sources.extract("ccddd9da", client.directory / "pins", "swarmlet/install")
    pack_requirements(client.machines.directory / "wheels", client.directory / "pins")
    for name in NODES:
        client.sh(name, BY_HAND, sources.archive("753d5de", "swarmlet", "packaging"))
    client.swarmlet(f"context create prod root@{manager}")
    client.swarmlet("context use prod")
    client.swarmlet("swarm init --dispatcher-heartbeat 5s")
    token = client.swarmlet("swarm join-token -q worker").strip()
    client.swarmlet(f"-H ssh://root@{worker} swarm join --token {token} {manager}:2377")
    return "root"


def upgrade_to_the_last_release(client):
    """Follows the advice with which this version refuses older nodes. Returns that release's program."""
    releases = [client.sh(name, "ls -d /opt/swarmlet/*/*") for name in NODES]
    refusal = client.swarmlet("node upgrade", status=1)
    assert (
        f"to Swarmlet {OLDEST_PEER} (commit {sources.LAST_RELEASE})" in refusal
        and "Nothing was changed" in refusal
    )
    assert [client.sh(name, "ls -d /opt/swarmlet/*/*") for name in NODES] == releases
    current = client.program
    for commit in sources.UPGRADE_PATH:
        client.program = client.install_release(commit)
        client.swarmlet("node upgrade")
    last_release, client.program = client.program, current
    return last_release


def set_up_with(client, release, manager, worker):
    """Leaves the client with that release, and returns the program of this version."""
    current, client.program = client.program, client.install_release(release)
    client.swarmlet(f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 5s root@{manager}")
    client.swarmlet(f"node add {SHARED_KERNEL} root@{worker}")
    return current


def by_a_colleague_with_0_5(client, manager, worker):
    """Returns the user who upgrades, and who cannot log in as the colleague did."""
    current = set_up_with(client, "260df056", manager, worker)
    assert client.swarmlet("node ls --format '{{.SwarmletVersion}}'") == "0.5.0\n" * 2
    client.program = current
    for name in NODES:
        # With root's id, so that the machines need no sudo.
        client.sh(name, "useradd -m -p '*' -o -u 0 bob; mv /root/.ssh ~bob")
    client.disconnect()
    client.swarmlet(f"context create bob bob@{manager}")
    client.swarmlet("context use bob")
    return "bob"


@pytest.fixture
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox", "git"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot(*NODES)
        for name in NODES:
            client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
        yield client


@pytest.mark.parametrize("set_up", [by_hand_with_0_1, by_a_colleague_with_0_5])
def test_nodes_are_upgraded_one_by_one_without_changing_specs_or_losing_requests(client, set_up):
    manager, worker = map(client.machines.address, NODES)
    user = set_up(client, manager, worker)
    for name in NODES:
        client.sh(name, f"docker import - {IMAGE}", root_file_system())
    specs = "node inspect --format '{{json .Spec}}' node1 node2"
    before = client.swarmlet(specs)
    flags = "--name web --replicas 2 -p 8080:80 --no-resolve-image --stop-grace-period 1s --wait-timeout 5m"
    current = client.program
    client.program = upgrade_to_the_last_release(client)
    client.swarmlet(f"service create -q {flags} {IMAGE} busybox httpd -f -p 80 -h /etc")
    client.program = current
    is_done, failures = threading.Event(), []

    def request():
        while not is_done.wait(0.5):
            try:
                urllib.request.urlopen(f"http://{manager}:8080/passwd", timeout=30).close()
            except OSError as error:
                failures.append(error)

    with ThreadPoolExecutor() as threads:
        threads.submit(request)
        try:
            with client.start("node upgrade") as interrupted:
                lines = []
                while f"{user}@{worker}: started the daemon\n" not in lines:
                    lines.append(interrupted.stdout.readline())
                    assert lines[-1], lines
                interrupted.send_signal(signal.SIGINT)
            output = client.swarmlet("node upgrade")
        finally:
            is_done.set()

    assert f"{user}@{worker}: draining\n" in lines
    assert f"{user}@{manager}: not draining, as no other node runs web" in output
    version = client.swarmlet("--version").split()[-1]
    assert output.index(f"node2 runs Swarmlet {version}") < output.index(f"node1 runs Swarmlet {version}")
    assert client.swarmlet(specs) == before
    assert "2/2" in client.swarmlet("service ls")
    assert "Nothing to upgrade" in client.swarmlet("node upgrade")
    assert failures == []


@pytest.mark.parametrize(
    "release",
    [
        "0de3fd11",
        "216062fb",
        "260df056",
        "c7be2a5a",
        "828cfa1c",
        "5497ce71",
        "99089e0f",
        "6be63cee",
        "ccddd9da",
        "13a8ae99",
    ],
    ids=["0.3", "0.4", "0.5", "0.6", "0.7", "0.8", "0.9", "0.10", "0.11", "0.12"],
)
def test_a_project_keeps_its_images_uploads_and_backups_through_an_upgrade(client, release, tmp_path):
    manager, worker = map(client.machines.address, NODES)
    try:
        restic.write_image(tmp_path / "restic.tar")
        restic.program("garage")
    except EngineMissing as reason:
        pytest.skip(str(reason))
    current = set_up_with(client, release, manager, worker)
    for name in NODES:
        client.sh(name, f"docker import - {IMAGE}", root_file_system())
        client.sh(name, f"docker import - {restic.IMAGE}", (tmp_path / "restic.tar").read_bytes())
    # Debian's client builds without buildx, on the manager's engine.
    client.environment["PATH"] = f"{client.directory / 'bin'}:/usr/bin:{client.environment['PATH']}"
    client.environment["DOCKER_HOST"] = f"ssh://root@{manager}"
    write(client.directory / "shop", SHOP)
    up = "compose --project-directory shop up --pull never"

    def inside(service, script):
        return client.swarmlet(f"service exec shop_{service} sh -c '{script}'").split()

    with restic.Garage(tmp_path / "garage", machine_address(manager)) as garage:
        (client.directory / "backup.env").write_text(garage.credentials)
        client.swarmlet("secret create backup backup.env")
        flags = f"--backup-to {garage.url} --backup-secret backup --backup-image {restic.IMAGE}"
        client.swarmlet(f"swarm update {flags}")
        client.swarmlet(up)
        inside("web", "echo uploaded >/site/upload")
        inside("db", "echo saved >/data/rows")
        client.swarmlet("backup now shop_db")
        inside("db", "echo later >>/data/rows")
        client.program = current

        if release != sources.LAST_RELEASE:
            upgrade_to_the_last_release(client)
        client.swarmlet("node upgrade")
        write(client.directory / "shop", {"site/page": "second\n"})
        client.swarmlet(f"{up} --no-build")

        version = client.swarmlet("--version").split()[-1]
        assert client.swarmlet("node ls --format '{{.SwarmletVersion}}'").split() == [version] * 2
        assert inside("web", "cat /version /site/page /site/upload") == ["built", "second", "uploaded"]
        assert inside("db", "cat /data/rows") == ["saved", "later"]
        client.swarmlet("backup verify shop_db")
        client.swarmlet("volume restore shop_data")
        assert inside("db", "cat /data/rows") == ["saved"]
        (image,) = client.swarmlet(
            "service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Image}}' shop_web"
        ).split()
        client.swarmlet(f"service create -q --name everywhere --mode global --init {image} sleep 3600")
        assert "2/2" in client.swarmlet("service ls --filter name=everywhere")
