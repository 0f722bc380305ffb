"""Compares the command line with Docker's: the same flags give the same specs and errors."""

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from swarmlet.api import docker_json, pb
from swarmlet.cli.root import cli
from tests.docker_recorder import DOCKER, Recorder, client_version, flags_of, recording
from tests.unit.cli.docker_flags import CONTAINER, CREATED, HEALTH, NOT_IN_THE_SPEC, OBJECTS, ROLLOUT
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon, network

pytestmark = pytest.mark.skipif(client_version() == 0, reason="no docker client")


SINCE_DOCKER_28 = """
--mount type=bind,src=/a,dst=/c,ro,bind-propagation=rprivate,bind-recursive=readonly
--mount type=bind,src=/a,dst=/d,ro,bind-recursive=writable
--mount type=bind,src=/a,dst=/e,bind-recursive=disabled
--mount src=v,dst=/g,volume-subpath=some/dir
"""
# Docker's client takes these and changes nothing.
WITHOUT_EFFECT_ON_UPDATES = {"--health-start-interval", "--max-concurrent"}
# Docker's client shuffles variables, ulimits, secrets and configs: there is never more than one left.
# What a service was created with, and what of it is changed.
UPDATED = (
    (CREATED[0], "--replicas 4 --replicas-max-per-node 2 --force --image nginx:2 --no-healthcheck --args x"),
    (CREATED[1], CONTAINER),
    ("--replicas 1", ROLLOUT + CONTAINER + HEALTH),
    (
        CREATED[-1],
        """
        --label-add a=z --label-rm c --container-label-add d=z --container-label-rm d --env-add A=9
        --env-rm B --group-add 7 --group-rm 5 --dns-add 9.9.9.9 --dns-rm 8.8.8.8
        --dns-search-add example.org --dns-search-rm example.com --dns-option-add ndots:3
        --dns-option-rm ndots:2 --host-add db:10.0.0.2 --host-rm db:10.0.0.1
        --sysctl-add net.core.somaxconn=10 --sysctl-rm net.ipv4.ip_forward --ulimit-add nproc=4
        --ulimit-rm nofile --constraint-add node.role!=worker --constraint-rm node.role==manager
        --placement-pref-add spread=node.labels.rack --placement-pref-rm spread=node.labels.zone
        --generic-resource-add fpga=1 --generic-resource-rm gpu --publish-add 8081:81 --publish-rm 80
        --network-add middle --network-rm front --secret-add other --secret-rm key --config-add other
        --config-rm conf --mount-add type=tmpfs,dst=/new --mount-rm /b --endpoint-mode vip
        """,
    ),
)


@dataclass
class Client:
    """Docker's, and what it sends."""

    socket: Path
    recorder: Recorder

    def run(self, *words: str) -> None:
        done = subprocess.run(
            [DOCKER, "-H", f"unix://{self.socket}", *words], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr

    def create(self, text: str) -> Any:
        """The spec that it sends for these flags."""
        self.run(*create(text))
        return self.recorder.created["services"].pop()


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    socket = tmp_path_factory.mktemp("d") / "d.sock"
    recorder = Recorder(OBJECTS)
    with recording(socket, recorder):
        yield Client(socket, recorder)


@pytest.fixture
def swarm(daemon: FakeDaemon) -> FakeDaemon:
    """Has the same objects."""
    daemon.networks = [network(name, identifier=f"id-of-{name}") for name in OBJECTS["networks"]]
    daemon.secrets = [pb.Secret(id=f"id-of-{n}", spec=pb.SecretSpec(name=n)) for n in OBJECTS["secrets"]]
    daemon.configs = [pb.Config(id=f"id-of-{n}", spec=pb.ConfigSpec(name=n)) for n in OBJECTS["configs"]]
    return daemon


def known(command: str, text: str) -> list[str]:
    """The words of a command line without the flags that an older client does not have."""
    flags = flags_of("service", command)
    given = [f"--{flag}".split() for flag in f" {' '.join(text.split())}".split(" --")[1:]]
    return [word for words in given if words[0].partition("=")[0] in flags for word in words]


def create(text: str) -> list[str]:
    options = ["-d", "--no-resolve-image", "--name", "web", *known("create", text)]
    return ["service", "create", *options, "nginx", "go"]


def alike(spec: Any) -> Any:
    """Without what is empty, which means what is absent; networks by name, which the cluster resolves too."""
    if isinstance(spec, list):
        return [alike(item) for item in spec]
    if not isinstance(spec, dict):
        return spec.removeprefix("id-of-") if isinstance(spec, str) else spec
    found = {key: alike(item) for key, item in spec.items()}
    return {key: item for key, item in found.items() if item not in ({}, [], None)}


def check_created(client: Client, swarm: FakeDaemon, text: str) -> None:
    result = swarm.run(*create(text))

    assert result.exit_code == 0, result.output
    [request] = swarm.asked(pb.CreateServiceRequest)
    assert alike(docker_json.to_docker(request.spec)) == alike(client.create(text))


@pytest.mark.integration
@pytest.mark.parametrize("text", CREATED)
def test_created_service_has_the_spec_that_docker_sends(client: Client, swarm: FakeDaemon, text: str) -> None:
    check_created(client, swarm, text)


@pytest.mark.skipif(client_version() < 28, reason="no docker client of today")
def test_newer_mount_options_give_the_spec_that_docker_sends(client: Client, swarm: FakeDaemon) -> None:
    check_created(client, swarm, SINCE_DOCKER_28)


@pytest.mark.integration
@pytest.mark.parametrize(("created", "text"), UPDATED)
def test_updated_service_has_the_spec_that_docker_sends(
    client: Client, swarm: FakeDaemon, created: str, text: str
) -> None:
    before = {"ID": SERVICE_ID, "Version": {"Index": 5}, "Spec": client.create(created)}
    client.recorder.services["web"] = before
    swarm.services[SERVICE_ID] = docker_json.from_docker(pb.Service, before)
    words = ["service", "update", "-d", "--no-resolve-image", *known("update", text), "web"]

    client.run(*words)
    result = swarm.run(*words)

    assert result.exit_code == 0, result.output
    [request] = swarm.asked(pb.UpdateServiceRequest)
    assert alike(docker_json.to_docker(request.spec)) == alike(client.recorder.updated[-1])


@pytest.mark.parametrize(
    ("command", "texts"), [("create", CREATED), ("update", [text for _, text in UPDATED])]
)
def test_the_comparison_covers_every_flag_of_docker(command: str, texts: list[str]) -> None:
    used = {word.partition("=")[0] for text in texts for word in text.split() if word.startswith("--")}

    assert flags_of("service", command) - used - NOT_IN_THE_SPEC <= WITHOUT_EFFECT_ON_UPDATES


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        *("service nope", "service ls x", "service ls --nope", "service create", "service scale web"),
        *("service create -Z nginx", "service create --replicas", "service create --replicas x nginx"),
        *(
            "service create --tty=x nginx",
            "service create --health-cmd x --no-healthcheck nginx",
            "service ps",
        ),
        *(
            "node nope",
            "node promote",
            "network create",
            "swarm join",
            "swarm join-token nope",
            "nope",
            "--nope",
        ),
    ],
)
def test_usage_errors_have_dockers_exit_code_and_message(line: str, tmp_path: Path) -> None:
    host = f"unix://{tmp_path / 'none.sock'}"
    theirs = subprocess.run([DOCKER, "-H", host, *line.split()], capture_output=True, text=True, check=False)

    ours = CliRunner().invoke(cli, ["-H", host, *line.split()], prog_name="docker")

    assert ours.exit_code == theirs.returncode
    # Docker's own words for a wrong number are those of its parser, which nobody else knows.
    if client_version() >= 28 and "strconv" not in theirs.stderr:
        assert ours.stderr.splitlines()[0] == theirs.stderr.splitlines()[0]
