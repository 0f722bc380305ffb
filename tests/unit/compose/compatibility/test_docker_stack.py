"""Ten stacks, and what Docker's own client makes of them: the same objects, but for ids."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.compose.convert import Stack, convert
from swarmlet.compose.project import Project, Source, read
from tests.docker_recorder import DOCKER, Recorder, client_version, docker_says, recording
from tests.unit.compose.compose_files import EXTERNAL, STACKS, VARIABLES, files_of

# Docker's client before 23 reads these in another way, or not at all.
NEW = ("dnsrr", "everything", "job", "merged")
PRESERVED = ("SecretID", "ConfigID")
"""Known only once the object exists."""


STACK_HELP = docker_says("stack", "--help")
pytestmark = pytest.mark.skipif("deploy " not in STACK_HELP, reason="no docker client with `stack`")


@pytest.fixture(params=STACKS, ids=lambda path: path.name)
def stack(request: pytest.FixtureRequest) -> Path:
    found: Path = request.param
    if found.name in NEW and client_version() < 23:
        pytest.skip("this client of Docker reads the stack in an older way")
    return found


@pytest.fixture
def recorder(tmp_path: Path) -> Iterator[Recorder]:
    found = Recorder(EXTERNAL)
    with recording(tmp_path / "d.sock", found):
        yield found


def ask_docker(stack: Path, *words: str, socket: Path) -> str:
    flags = [word for name in files_of(stack) for word in ("-c", str(name))]
    done = subprocess.run(
        [DOCKER, "stack", words[0], *flags, *words[1:]],
        env={**VARIABLES, "DOCKER_HOST": f"unix://{socket}", "PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def ours(stack: Path) -> Project:
    sources = [Source(str(path), path.read_text()) for path in files_of(stack)]
    return read(sources, VARIABLES, stack, Path.read_bytes)


@pytest.mark.integration
def test_a_stack_creates_the_same_objects_as_with_docker(
    stack: Path, recorder: Recorder, tmp_path: Path
) -> None:
    ask_docker(stack, "deploy", "--resolve-image", "never", "shop", socket=tmp_path / "d.sock")

    made = convert(ours(stack), "shop")

    assert services_of(made) == {
        service["Name"]: without_ids(to_docker(from_docker(pb.ServiceSpec, service)))
        for service in recorder.created["services"]
    }
    assert {spec.name: to_docker(spec) for spec in made.secrets} == by_name(recorder.created["secrets"])
    assert {spec.name: to_docker(spec) for spec in made.configs} == by_name(recorder.created["configs"])
    assert [as_requested(spec) for spec in made.networks] == [
        {key: value for key, value in network.items() if value and key != "CheckDuplicate"}
        for network in sorted(recorder.created["networks"], key=lambda network: str(network["Name"]))
    ]


def test_docker_accepts_files_with_swarmlet_extensions(recorder: Recorder, tmp_path: Path) -> None:
    service = "image: a, x-swarmlet: {sticky_volumes: true, restart_max_delay: 5m}"
    # Clients before version 23 need the key `version`.
    (tmp_path / "stack.yml").write_text(f"version: '3.9'\nservices: {{web: {{{service}}}}}")

    ask_docker(tmp_path, "deploy", "--resolve-image", "never", "shop", socket=tmp_path / "d.sock")

    (made,) = convert(ours(tmp_path), "shop").services.values()
    assert made.task_template.placement.sticky_volumes
    made.task_template.placement.sticky_volumes = False
    made.task_template.ClearField("restart_policy")
    (created,) = recorder.created["services"]
    assert to_docker(made) == to_docker(from_docker(pb.ServiceSpec, created))


@pytest.mark.integration
@pytest.mark.skipif("config " not in STACK_HELP, reason="no docker client with `stack config`")
def test_merged_files_equal_those_of_docker_stack_config(stack: Path, tmp_path: Path) -> None:
    theirs = ask_docker(stack, "config", socket=tmp_path)

    merged = ours(stack).content

    assert tidy(merged) == tidy(read_again(theirs, stack))
    assert tidy(merged) == tidy(read_again(yaml.safe_dump(merged), stack))


def read_again(text: str, stack: Path) -> Any:
    """The final file has no variables any more, and dollars that begin none."""
    source = Source("final.yml", text)
    return read([source], VARIABLES, stack, Path.read_bytes, interpolated=False).content


def services_of(made: Stack) -> dict[str, Any]:
    return {spec.name: without_ids(to_docker(spec)) for spec in made.services.values()}


def by_name(created: list[dict[str, Any]]) -> dict[str, Any]:
    return {str(found["Name"]): found for found in created}


def without_ids(value: Any) -> Any:
    if isinstance(value, list):
        return [without_ids(item) for item in value]
    if not isinstance(value, dict):
        return value
    found = {key: without_ids(item) for key, item in value.items() if key not in PRESERVED}
    if "CredentialSpec" in found:
        found["CredentialSpec"]["Config"] = found["CredentialSpec"]["Config"].removeprefix("id-of-")
    return found


def as_requested(spec: pb.NetworkSpec) -> dict[str, Any]:
    """The network as the body of a request to create it."""
    subnets = [{"Subnet": config.subnet} for config in spec.ipam_options.configs]
    requested = {
        "Name": spec.name,
        "Driver": spec.driver_configuration.name,
        "IPAM": subnets and {"Driver": spec.ipam_options.driver.name, "Options": None, "Config": subnets},
        "Internal": spec.internal_only,
        "Attachable": spec.attachable,
        "EnableIPv6": spec.ipv6_enabled,
        "Options": dict(spec.driver_configuration.options),
        "Labels": dict(spec.labels),
    }
    return {key: value for key, value in requested.items() if value}


def tidy(value: Any) -> Any:
    """Without what is empty or zero, which says as much as nothing."""
    if isinstance(value, list):
        return [tidy(item) for item in value]
    if not isinstance(value, dict):
        return value
    found = {key: tidy(item) for key, item in value.items() if key != "version"}
    return {key: item for key, item in found.items() if item not in (None, "", "0s", 0, [], {})}
