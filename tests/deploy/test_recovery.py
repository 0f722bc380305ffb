"""docs/how-to/restore.md: a shop is backed up under load, loses all servers, and one command restores it.

The new servers have other names and addresses. The tests run in order.
"""

import http.client
import json
import shlex
import socket
import ssl
import time
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import datetime

import pytest

from swarmlet.lab import router_image
from tests.deploy.laptop import SHARED_KERNEL, Client, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import EngineMissing
from tests.network import postgres, restic, traefik
from tests.pebble import machine_address, running_pebble

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

OLD, NEW = ("old1", "old2", "old3"), ("new4", "new5", "new6")
SHOP = "shop.example.com"
IMAGE = "swarmlet.invalid/shop:1"
STACK = f"""
services:
  db:
    image: {IMAGE}
    command: [/start]
    user: "70:70"
    stop_signal: SIGINT
    environment: ["PATH=/bin:PROGRAMS"]
    ports: ["{postgres.PORT}:5432"]
    volumes: ["data:/data"]
    deploy: {{placement: {{constraints: [node.labels.disk==ssd]}}}}
    x-swarmlet:
      pin_volumes: true
      backup:
        cron: "* * * * *"
        command: pg_dump -h 127.0.0.1 -U postgres --clean --if-exists
        restore_command: psql -h 127.0.0.1 -U postgres
  web:
    image: {IMAGE}
    command: busybox httpd -f -p 80 -h /www
    stop_grace_period: 1s
    volumes: ["uploads:/www/uploads"]
    secrets: [{{source: key, target: /www/key}}]
    deploy: {{placement: {{constraints: [node.hostname==old3]}}}}
    x-swarmlet: {{routes: ["{SHOP}:80"], backup: {{cron: "* * * * *"}}}}
  unsaved:
    image: {IMAGE}
    command: sleep 3600
    stop_grace_period: 1s
    volumes: ["notes:/notes"]
  mailer:
    image: {IMAGE}
    command: busybox true
    deploy: {{mode: replicated-job}}
    x-swarmlet: {{cron: "* * * * *"}}
volumes: {{data: {{}}, uploads: {{}}, notes: {{}}}}
secrets: {{key: {{file: key}}}}
"""


class TimedWriter(postgres.Writer):
    """Notes when each statement was acknowledged."""

    def __init__(self, addresses):
        super().__init__(addresses)
        self.times = {}

    def query(self, statement):
        if (output := super().query(statement)) is not None:
            self.times[statement] = time.time()
        return output


@dataclass
class Story:
    client: Client
    pebble: object
    garage: restic.Garage
    saved_rows: set = field(default_factory=set)

    def boot(self, names):
        """New servers; in place of a registry, their engines get the images."""
        client = self.client
        client.boot(*names)
        for name in names:
            client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
            client.sh(name, "systemctl enable --now docker")
            client.sh(name, f"docker import - {IMAGE}", (client.directory / "shop.tar").read_bytes())
            client.sh(name, f"docker import - {restic.IMAGE}", (client.directory / "restic.tar").read_bytes())
            client.sh(name, "docker load", (client.directory / "traefik.tar").read_bytes())
        self.pebble.point(SHOP, *self.addresses(names))

    def addresses(self, names):
        return [self.client.machines.address(name) for name in names]

    def hosts(self, names):
        return " ".join(f"root@{address}" for address in self.addresses(names))

    def restore(self, credentials="backup.env"):
        flags = f"--from {self.garage.url} --credentials-file {credentials} --backup-image {restic.IMAGE}"
        return f"swarm restore {SHARED_KERNEL} --context prod {flags} {self.hosts(NEW)}"

    def get(self, name, path):
        """What the node answers by HTTPS, with a certificate that verifies."""
        context = ssl.create_default_context(cafile=self.pebble.root)
        with suppress(OSError), closing(http.client.HTTPConnection(SHOP)) as connection:
            plain = socket.create_connection((self.client.machines.address(name), 443), timeout=20)
            connection.sock = context.wrap_socket(plain, server_hostname=SHOP)
            connection.request("GET", path)
            return connection.getresponse().read()
        return b""

    def began(self, tag):
        """When each snapshot with the tag began."""
        listed = json.loads(self.garage.restic("snapshots", "--json", "--no-lock", "--tag", tag))
        return sorted(datetime.fromisoformat(each["time"]).timestamp() for each in listed)


@pytest.fixture(scope="module")
def story(tmp_path_factory):
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "pebble"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        try:
            postgres.write_image(client.directory / "shop.tar", ["pg_dump"])
            restic.write_image(client.directory / "restic.tar")
            router_image.write(traefik.program(), client.directory / "traefik.tar")
            restic.program("garage")
        except EngineMissing as reason:
            pytest.skip(str(reason))
        here = machine_address(machines.address(OLD[0]))
        with running_pebble(here) as pebble, restic.Garage(tmp_path_factory.mktemp("garage"), here) as garage:
            yield Story(client, pebble, garage)


def test_an_application_is_backed_up_on_schedule_under_load_before_its_servers_are_lost(story):
    client, garage = story.client, story.garage
    story.boot(OLD)
    for name, text in {
        "shop.yml": STACK.replace("PROGRAMS", str(postgres.programs())),
        "key": "the secret",
        "backup.env": garage.credentials,
    }.items():
        (client.directory / name).write_text(text)
    settings = f"{SHARED_KERNEL} --context prod --dispatcher-heartbeat 10s {shlex.join(story.pebble.flags)}"
    client.swarmlet(f"swarm init {settings} {story.hosts(OLD[:1])}")
    client.swarmlet(f"node add --role manager {SHARED_KERNEL} {story.hosts(OLD[1:])}")
    client.swarmlet("node update --label-add disk=ssd old2")
    client.swarmlet("secret create backup backup.env")
    client.swarmlet(
        f"swarm update --router-image {router_image.IMAGE} --backup-to {garage.url} --backup-secret backup "
        f"--backup-image {restic.IMAGE}"
    )
    client.swarmlet("stack deploy --resolve-image never --wait-timeout 10m -c shop.yml shop")
    client.swarmlet("service exec shop_web sh -c 'echo a photo >/www/uploads/photo'")
    until(lambda: story.get("old1", "/uploads/photo") == b"a photo\n", "the site", timeout=300, pause=2)

    with TimedWriter(story.addresses(OLD)) as writer:
        until(lambda: len(writer.acknowledged) > 20, "rows", timeout=300)
        loaded = time.time()

        def is_saved():
            with suppress(AssertionError):
                return all(max(story.began(tag), default=0) > loaded for tag in ("dump", "volume", "state"))

        until(is_saved, "backups by the schedule", timeout=600, pause=5)
        client.machines.power_off(OLD)
    client.disconnect()

    began = story.began("dump")[-1]
    story.saved_rows = {
        n for n in writer.acknowledged if writer.times[f"insert into rows values ({n})"] < began
    }
    assert len(story.saved_rows) > 20


@pytest.mark.parametrize("wrong", ["RESTIC_PASSWORD", "SWARMLET_BACKUP_PASSPHRASE"])
def test_wrong_credentials_are_reported_and_no_swarm_is_created(story, wrong):
    if wrong == "RESTIC_PASSWORD":
        story.boot(NEW)
    (story.client.directory / "wrong.env").write_text(
        story.garage.credentials.replace(f"{wrong}=", f"{wrong}=x")
    )

    assert f"{wrong} in the credentials" in story.client.swarmlet(story.restore("wrong.env"), 1)

    assert "Swarm: inactive" in story.client.sh(NEW[0], "swarmlet system info")


def test_one_command_restores_the_application_even_if_it_is_interrupted(story):
    client = story.client
    with client.start(story.restore()) as interrupted:
        seen = []
        assert any(seen.append(line) or "Restoring shop_data" in line for line in interrupted.stdout), seen
        interrupted.kill()
    database = postgres.Writer(story.addresses(NEW))
    assert database.query("select 1") is None

    output = client.swarmlet(story.restore(), 1)

    assert "volume shop_notes has no backup" in output and '"node.hostname==new6"' in output
    assert [line.split(":")[0] for line in output.splitlines() if line.startswith("- service")] == [
        "- service shop_unsaved"
    ]
    for name in NEW:
        until(
            lambda name=name: story.get(name, "/uploads/photo") == b"a photo\n", f"{name} serves", timeout=120
        )
    assert story.get("new4", "/key") == b"the secret" and story.pebble.orders == [SHOP]
    assert story.saved_rows <= set(map(int, database.query("select n from rows").split()))
    nodes = client.swarmlet(
        "node ls --format '{{.Hostname}} {{.Status}} {{if .ManagerStatus}}manager{{end}}'"
    )
    assert nodes.splitlines() == [f"{name} Ready manager" for name in NEW]
    assert "new5" in client.swarmlet("service ps shop_db")
    listed = client.swarmlet("context ls")
    assert (
        all(address in listed for address in story.addresses(NEW)) and story.addresses(OLD)[0] not in listed
    )
    for name in NEW:
        assert restic.PASSPHRASE not in client.sh(name, "journalctl -a") + output


def test_a_repeated_restore_keeps_new_data_and_schedules_stay_paused_until_resumed(story):
    client, database = story.client, postgres.Writer(story.addresses(NEW))
    snapshots = story.began("dump")
    database.query("insert into rows values (-1)")
    client.swarmlet("volume release shop_notes")

    assert "its services run" in client.swarmlet(story.restore())

    assert database.query("select n from rows where n < 0") == "-1\n"
    until(
        lambda: "schedules are paused" in client.swarmlet("service inspect shop_mailer"),
        "a skip",
        timeout=120,
    )
    assert "swarm resume" in client.swarmlet("service ls") and "swarm resume" in client.swarmlet(
        "backup now", 1
    )
    assert story.began("dump") == snapshots
    # Pruning follows each backup. If the power failed during it, its lock would block backups for 30 minutes.
    story.garage.restic("unlock", "--remove-all")
    client.swarmlet("swarm resume")
    until(lambda: story.began("dump")[-1] > snapshots[-1], "the next backup", timeout=300, pause=5)
    assert "a swarm that is in use" in client.swarmlet(story.restore(), 1)


def test_system_restore_installs_on_a_new_server(story):
    client = story.client
    client.swarmlet("system backup --insecure swarm.backup")
    client.machines.power_off(NEW)
    client.boot("spare7")
    assert "is not installed on" in client.swarmlet(f"-H ssh://{story.hosts(['spare7'])} system install", 1)

    output = client.swarmlet(f"system restore {SHARED_KERNEL} swarm.backup {story.hosts(['spare7'])}")

    assert "node add" in output and "shop_db" in client.swarmlet("service ls")
