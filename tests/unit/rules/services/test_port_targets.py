"""Where a task serves what its service publishes, and when it has to be replaced for that."""

import pytest

from swarmlet.api import pb
from swarmlet.api.ports import parse_port
from swarmlet.rules.services.port_targets import serves, targets_in_task


def ports(*texts: str) -> list[pb.PortConfig]:
    return [port for text in texts for port in parse_port(text)]


@pytest.mark.parametrize(
    ("published", "own", "target"),
    [
        ("8080:80", ["8080:80"], 80),
        ("8081:80", ["8080:80"], 80),
        ("8080:8000", ["8080:80"], 80),
        # Swapped: both are there, so neither waits for another task.
        ("8080:81", ["8080:80", "8081:81"], 81),
        ("8081:81", ["8080:80"], None),
        ("8080:80/udp", ["8080:80"], None),
        ("8080:80", ["mode=host,published=8080,target=80"], None),
        ("8080:80", [], None),
    ],
)
def test_a_published_port_maps_to_the_tasks_own_target_port(
    published: str, own: list[str], target: int | None
) -> None:
    assert targets_in_task(ports(*own))(ports(published)[0]) == target


@pytest.mark.parametrize(
    ("own", "wanted", "stays"),
    [
        (["8080:80"], ["8081:80", "published=8082,target=80,source=preserve"], True),
        (["8080:80", "8081:81"], ["8080:80"], True),
        (["8080:80"], [], True),
        (["8080:80"], ["8080:81"], False),
        (["8080:80"], ["8080:80", "8080:80/udp"], False),
        ([], ["8080:80"], False),
        (["mode=host,published=80,target=80"], ["8080:80"], False),
        (["mode=host,published=80,target=80"], [], False),
        (["mode=host,published=80,target=80"], ["mode=host,published=81,target=80"], False),
        (["mode=host,published=80,target=80", "1:1"], ["2:1", "mode=host,published=80,target=80"], True),
    ],
)
def test_a_task_is_kept_if_it_has_all_target_ports_and_unchanged_host_ports(
    own: list[str], wanted: list[str], stays: bool
) -> None:
    assert serves(pb.EndpointSpec(ports=ports(*own)), pb.EndpointSpec(ports=ports(*wanted))) == stays
