"""Which mounts of a container lead to the swarm's socket."""

import socket

import pytest

from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.socket import SOCKET_LABEL, ApiSockets


@pytest.fixture
def sockets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    (tmp_path / "link").symlink_to("run")
    for name in ("run/engine", "swarm", "tasks"):
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(name)
    return ApiSockets(tmp_path / "run/engine", tmp_path / "swarm", tmp_path / "tasks")


def mounted(sockets, *mounts, labels=None):
    config = sockets.redirected({"Labels": labels or {}, "HostConfig": {"Mounts": list(mounts)}})
    return {mount["Target"]: mount["Source"] for mount in config["HostConfig"]["Mounts"]}


def bind(source, target="/s", **more):
    return {"Type": "bind", "Source": str(source), "Target": target, **more}


@pytest.mark.parametrize(
    "source",
    ["/var/run/docker.sock", "//var/run/docker.sock", "/run/docker.sock", "/run/../run//docker.sock/",
     "{}/run/engine", "{}/link/engine"],
)  # fmt: skip
def test_every_form_of_the_socket_path_is_redirected_to_the_socket_that_the_label_selects(
    sockets, tmp_path, source
):
    mount = bind(source.format(tmp_path))

    assert mounted(sockets, mount) == {"/s": str(sockets.for_tasks)}
    assert mounted(sockets, mount, labels={SOCKET_LABEL: "engine"}) == {"/s": str(sockets.engine)}


def test_mounts_of_other_sources_are_not_redirected(sockets):
    volume = {"Type": "volume", "Source": "docker.sock", "Target": "/v"}

    assert mounted(sockets, bind("/srv/docker.sock"), volume) == {
        "/s": "/srv/docker.sock",
        "/v": "docker.sock",
    }


def test_a_mounted_socket_directory_gets_the_swarm_socket_unless_the_mount_propagates_to_the_host(sockets):
    directory = sockets.engine.parent

    assert mounted(sockets, bind(directory)) == {"/s": str(directory), "/s/engine": str(sockets.for_tasks)}
    assert list(mounted(sockets, bind(directory, BindOptions={"Propagation": "rshared"}))) == ["/s"]
    assert mounted(sockets, bind(directory), bind("/dev/null", "/s/engine"))["/s/engine"] == "/dev/null"


def test_the_docker_socket_label_must_be_swarm_or_engine(sockets):
    with pytest.raises(TaskRejected, match='want "swarm" or "engine"'):
        mounted(sockets, bind("/run/docker.sock"), labels={SOCKET_LABEL: "true"})
