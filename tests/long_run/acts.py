"""What the users of a small swarm do, again and again. Every round leaves the swarm as it found it.

Whatever can have a new name in each round has one, so that a table which never forgets a name grows.
"""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from time import monotonic
from uuid import uuid4

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.https.certificates.lifecycle import UNUSED_MAX
from swarmlet.lab.cluster import Lab
from swarmlet.manager.images.replicator import KEEP_OLDER
from swarmlet.store.history import OWN_RECORDS_MAX
from swarmlet.store.store import OPERATIONS_REMEMBERED
from tests import docker_client
from tests.engine.engine import root_file_system
from tests.network import traefik
from tests.network.backup_lab import BackupLab
from tests.unit.compose.up.temporary_projects import write

MANAGER, WORKER = AGEING = ("manager1", "worker1")
"""Their daemons run from the first act to the last."""
RESTARTED = "worker2"
"""Its engine also builds the images."""
BASE = "base:1"
TIMEOUT_SECONDS = 300
_INTERRUPT_SECONDS = 1.5
_ROUTES = 100
"""The most that a service may have."""

_PROJECT = {
    "compose.yaml": """
x-quick: &quick
  update_config: {monitor: 500ms, parallelism: 0}
  rollback_config: {monitor: 500ms, parallelism: 0}
services:
  web:
    build: image
    init: true
    command: busybox httpd -f -v -p 80 -h /www
    volumes: ["./pages:/www/pages:ro"]
    healthcheck: {test: [CMD, cat, /www/version], interval: 2s}
    deploy:
      <<: *quick
      replicas: 2
      placement: {constraints: [node.hostname!=worker2]}
    x-swarmlet:
      routes: ["shop.test:80"]
  files:
    image: base:1
    init: true
    command: sleep 1000000
    volumes: ["./uploads:/uploads", "data:/data"]
    deploy:
      <<: *quick
      placement: {constraints: [node.hostname==worker1]}
    x-swarmlet:
      backup: {cron: "0 0 1 1 *"}
  monitor:
    image: base:1
    init: true
    command: sleep 1000000
    deploy: {<<: *quick, mode: global}
volumes: {data: {}}
""",
    "image/Dockerfile": f"FROM {BASE}\nCOPY version /www/\n",
    "image/version": "0",
    "pages/page": "0",
    "uploads/logo": "0",
}


class Acts:
    def __init__(self, site: BackupLab, directory: Path) -> None:
        self._site, self._commands, self._folder = site, site.lab, directory / "shop"
        self._lab = Lab.load(site.lab.directory)
        self._number = 0
        self._pushed_at: list[float] = []
        self.round = (
            self.deploy_new_image,
            self.read_logs,
            self.deploy_new_folders,
            self.execute,
            self.update,
            self.roll_back,
            self.scale_up,
            self.read_statistics,
            self.scale_down,
            self.create_network_secret_and_config,
            self.create_service,
            self.request_route,
            self.rotate_secret,
            self.interrupt_logs,
            self.fail_to_update,
            self.remove_service,
            self.run_job,
            self.run_one_off_task,
            self.interrupt_execution,
            self.back_up,
            self.interrupt_events,
            self.restart_node,
            self.preview,
            self.list_everything,
        )

    def prepare(self) -> None:
        """Fills the histories that would take days to reach their limits, and deploys the project."""
        base = self._folder.with_name("base.tar")
        base.write_bytes(root_file_system())
        self._lab.load_image(base, BASE)
        # No node is to be declared down because the machine is busy.
        self._run("swarm update --dispatcher-heartbeat 5s --task-history-limit 2 --snapshot-interval 100")
        control = ControlStub(self._commands.channel(MANAGER))
        for _ in range(OPERATIONS_REMEMBERED // 2):
            spec = pb.ConfigSpec(name="filler", data=b"filler")
            made = control.CreateConfig(pb.CreateConfigRequest(operation_id=uuid4().hex, spec=spec))
            control.RemoveConfig(pb.RemoveConfigRequest(operation_id=uuid4().hex, config_id=made.config_id))
        traefik.use_as_router(self._commands)
        self._fill_certificates_and_events()
        os.environ["DOCKER_HOST"] = self._lab.backend.engine_url(self._lab.layout.node(RESTARTED))
        os.environ["PATH"] = docker_client.search_path()
        # BuildKit can fail when it builds a name again: see `docker_client.keep_images`.
        os.environ["DOCKER_BUILDKIT"] = "0"
        self._up(_PROJECT)

    def _fill_certificates_and_events(self) -> None:
        """The swarm records two events of its own for each certificate, and keeps some unused ones."""
        names = [f"filler{number}" for number in range(OWN_RECORDS_MAX // 2 // _ROUTES)]
        for name in names:
            routes = (f"--route={name}-{number}.test:80" for number in range(_ROUTES))
            self._run(f"service create --detach --no-resolve-image --name {name} --replicas 0", *routes, BASE)

        def valid() -> int:
            return self._run("certificate ls").count("valid until")

        self._commands.until(lambda: valid() == OWN_RECORDS_MAX // 2, "certificates", timeout=TIMEOUT_SECONDS)
        self._run("service rm", *names)
        self._commands.until(lambda: valid() == UNUSED_MAX, "unused certificates", timeout=TIMEOUT_SECONDS)

    def recent_pushes(self) -> int:
        """How many images the swarm keeps because they are new."""
        return sum(monotonic() - at < KEEP_OLDER.total_seconds() for at in self._pushed_at)

    def deploy_new_image(self) -> None:
        self._number += 1
        self._pushed_at.append(monotonic())
        self._up({"image/version": str(self._number)})
        self._expect("shop.test", "/version")

    def deploy_new_folders(self) -> None:
        self._up({"pages/page": str(self._number), "uploads/logo": str(self._number)}, "--no-build")
        self._expect("shop.test", "/pages/page")

    def read_logs(self) -> None:
        assert "response:200" in self._run("service logs --tail 20 shop_web")

    def execute(self) -> None:
        self._run(
            "service exec shop_files sh -c", f"echo {self._number} | busybox tee /uploads/last /data/last"
        )

    def update(self) -> None:
        self._run(f"service update --env-add ROUND={self._number} shop_monitor")

    def roll_back(self) -> None:
        self._run("service rollback shop_monitor")

    def scale_up(self) -> None:
        self._run("service scale shop_web=3")

    def read_statistics(self) -> None:
        assert "shop_web" in self._run("service stats --no-stream")

    def scale_down(self) -> None:
        self._run("service scale shop_web=2")

    def create_network_secret_and_config(self) -> None:
        self._run(f"network create --driver overlay {self._name}")
        self._run(f"secret create {self._name} -", stdin="first")
        self._run(f"config create {self._name} -", stdin=str(self._number))

    def create_service(self) -> None:
        name, port = self._name, 10_000 + self._number
        flags = (
            f"--init --network {name} --secret {name} --config source={name},target=/www/page "
            f"--route {name}.test:80 --publish {port}:80 "
            f"--publish mode=host,published={port + 10_000},target=80 "
            f"--constraint node.hostname=={AGEING[self._number % 2]} --update-failure-action rollback "
            f"--rollback-monitor 500ms {BASE} busybox httpd -f -p 80 -h /www"
        )
        self._commands.create(name, *flags.split())

    def request_route(self) -> None:
        self._expect(f"{self._name}.test", "/page")

    def rotate_secret(self) -> None:
        self._run(f"secret update {self._name} -", stdin="second")

    def interrupt_logs(self) -> None:
        self._interrupt("service logs --follow shop_web")

    def fail_to_update(self) -> None:
        self._run(f"service update {self._name} --args", "busybox false", fails=True)

    def remove_service(self) -> None:
        for kind in ("service", "secret", "config"):
            self._run(f"{kind} rm {self._name}")
        # The network is in use until the task has stopped.
        self._commands.until(lambda: self._name in self._run("network prune --force"), "no network")

    def run_job(self) -> None:
        self._run(f"service create --no-resolve-image --name {self._name} --mode replicated-job {BASE} echo")
        self._run(f"service rm {self._name}")

    def run_one_off_task(self) -> None:
        assert self._run("service run shop_files cat /data/last").strip() == str(self._number)

    def interrupt_execution(self) -> None:
        self._interrupt("service exec shop_web sleep 1000")

    def back_up(self) -> None:
        assert "done" in self._site.back_up("shop_files")

    def interrupt_events(self) -> None:
        self._interrupt("events --since 1m")

    def restart_node(self) -> None:
        if self._number % 4:
            self._commands.lab("restart", RESTARTED)
        else:
            self._commands.lab("kill", RESTARTED)
            self._commands.lab("start", RESTARTED)

    def preview(self) -> None:
        self._up({}, "--dry-run", "--no-build")

    def list_everything(self) -> None:
        for kind in ("node", "stack", "route", "certificate", "volume", "image", "backup"):
            self._run(f"{kind} ls")
        self._run("service history shop_web")
        self._run("system df")

    @property
    def _name(self) -> str:
        return f"app{self._number}"

    def _run(self, words: str, *more: str, stdin: str = "", fails: bool = False) -> str:
        return self._commands.swarmlet(
            *words.split(), *more, stdin=stdin, fails=fails, errors=True, timeout=TIMEOUT_SECONDS
        )

    def _up(self, files: dict[str, str], *flags: str) -> None:
        write(self._folder, files)
        self._run(f"compose --project-directory {self._folder} up --pull never", *flags)

    def _interrupt(self, words: str) -> None:
        """Kills a command that would not end."""
        command = [sys.executable, "-m", "swarmlet", "--host", self._commands.host, *words.split()]
        with suppress(subprocess.TimeoutExpired):
            done = subprocess.run(command, input=b"", capture_output=True, timeout=_INTERRUPT_SECONDS)
            raise AssertionError(f"swarmlet {words} has ended: {done.stderr.decode()}")

    def _expect(self, host: str, path: str) -> None:
        """Waits until the routers of both ageing nodes serve the number of this round."""
        for node in map(self._lab.layout.node, AGEING):
            curl = f"curl -sk -m 5 --noproxy {host} --resolve {host}:443:{node.address} https://{host}{path}"
            self._commands.until(
                lambda curl=curl: subprocess.getoutput(curl) == str(self._number),
                f"{node.name} serves {host}{path}",
                timeout=TIMEOUT_SECONDS,
            )
