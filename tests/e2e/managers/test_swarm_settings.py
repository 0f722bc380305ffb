"""What `swarm init`, `join` and `update` accept takes effect, by our command line and by Docker's API."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import docker
import pytest

from tests.certificates import a_leaf
from tests.e2e.labs import SLEEPER, Commands, Daemons


@pytest.fixture
def node(daemons: Daemons) -> Commands:
    return daemons.ready("manager1")


@pytest.fixture
def api(daemons: Daemons, node: Commands) -> Iterator[docker.APIClient]:
    socket = daemons.nodes["manager1"].docker_socket
    node.until(socket.exists, "the socket for Docker's clients")
    with closing(docker.APIClient(f"unix://{socket}", version="1.41")) as client:
        yield client


def test_a_forced_new_cluster_takes_its_flags_and_keeps_the_rest(
    daemons: Daemons, node: Commands, api: docker.APIClient
) -> None:
    node.swarmlet("swarm", "init", "--task-history-limit", "2", "--availability", "pause")
    force = ("swarm", "init", "--force-new-cluster")
    for flag, value in (("--data-path-port", "4790"), ("--default-addr-pool", "10.9.0.0/16")):
        assert f"{flag} cannot be changed" in node.swarmlet(*force, flag, value, fails=True)

    api.init_swarm(force_new_cluster=True, swarm_spec={"EncryptionConfig": {"AutoLockManagers": True}})
    api.init_swarm(force_new_cluster=True, subnet_size=24, swarm_spec={"Labels": {"a": "b"}})
    node.swarmlet(*force, "--snapshot-interval", "700")

    spec = api.inspect_swarm()["Spec"]
    assert spec["Labels"] == {"a": "b"}
    assert spec["Orchestration"]["TaskHistoryRetentionLimit"] == 2
    assert spec["Raft"]["SnapshotInterval"] == 700
    assert node.rows("node", "ls")[0]["Availability"] == "Pause"
    keys = daemons.nodes["manager1"].state_dir / "keys"
    node.until(lambda: b'"sealed"' in keys.read_bytes(), "locked keys")
    node.swarmlet(*force, "--autolock=false", "--availability", "active")
    assert not api.get_unlock_key()["UnlockKey"]
    assert node.rows("node", "ls")[0]["Availability"] == "Active"
    assert "SWMKEY" in node.swarmlet(*force, "--autolock")


def test_acme_settings_and_certificates_outlive_dockers_update_and_a_restore(
    daemons: Daemons, node: Commands, api: docker.APIClient
) -> None:
    own, backup = a_leaf("shop.example.com"), str(daemons.directory / "backup")
    assert "e-mail" in node.swarmlet("swarm", "init", "--acme-email", "ann", fails=True)
    node.swarmlet("swarm", "init", "--acme-email", "ann@example.com", "--acme-check", "off")
    node.swarmlet("certificate", "add", "-", stdin=(own.pem + own.key_pem).decode())
    node.swarmlet("certificate", "sign", "*.office.example.com")

    api.update_swarm(api.inspect_swarm()["Version"]["Index"], api.create_swarm_spec(snapshot_interval=700))
    node.swarmlet("system", "backup", "--insecure", backup)
    node.swarmlet("swarm", "leave", "--force")
    node.swarmlet("system", "restore", backup)

    assert api.inspect_swarm()["Spec"]["ACME"] == {"Email": "ann@example.com", "SkipCheck": True}
    node.until(lambda: [row["State"] for row in node.rows("certificate", "ls")] == ["valid"] * 2, "both")
    assert own.key_pem in Path(backup).read_bytes()


def test_a_listen_address_takes_effect_and_survives_a_daemon_restart(
    daemons: Daemons, api: docker.APIClient
) -> None:
    first, second = (f"{daemons.nodes[name].address}:2477" for name in ("manager1", "manager2"))
    api.init_swarm(advertise_addr=first, listen_addr=first)
    token = api.inspect_swarm()["JoinTokens"]["Manager"]
    other = daemons.ready("manager2")

    other.swarmlet(
        "swarm", "join", "--token", token, "--listen-addr", second, "--advertise-addr", second, first
    )
    daemons.kill("manager2")
    daemons.ready("manager2")

    assert len(other.rows("--timeout", "60s", "node", "ls")) == 2


def test_task_defaults_reach_new_tasks_and_an_external_ca_is_refused(
    node: Commands, api: docker.APIClient
) -> None:
    driver = {"Name": "none", "Options": {"a": "b"}}
    api.init_swarm(swarm_spec={"TaskDefaults": {"LogDriver": driver}})
    node.swarmlet("service", "create", "-d", "--no-resolve-image", "--name", "web", *SLEEPER)

    assert node.until(api.tasks, "a task")[0]["Spec"]["LogDriver"] == driver
    assert "LogDriver" not in json.dumps(api.inspect_service("web")["Spec"])
    for refused in (
        {"CAConfig": {"ExternalCAs": [{"Protocol": "cfssl", "URL": "https://127.0.0.1:1"}]}},
        {"Raft": {"ElectionTick": 100_000}},
        {"AllowedPrivileges": ["devices"]},
    ):
        with pytest.raises(docker.errors.APIError, match=r"not implemented|must be between|only be changed"):
            api.update_swarm(api.inspect_swarm()["Version"]["Index"], refused)
