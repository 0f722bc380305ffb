"""Autolock with real daemons: restarts, unlocking, and no secrets in files or logs."""

import json
import shutil
import socket
from contextlib import suppress
from pathlib import Path

import pytest

from swarmlet.ca import unlockkey
from swarmlet.lab import layout
from swarmlet.node.state.keys import ManagerKeys
from swarmlet.transport.addresses import PORT_OFFSET
from tests.e2e.labs import Commands, Daemons
from tests.e2e.task_processes import sleepers

LOCKED = "Swarm is encrypted and needs to be unlocked before it can be used. "
WRONG = "SWMKEY-1-" + "A" * 43
NAME = "name-that-nobody-may-read"


def test_a_killed_manager_restarts_locked_and_keeps_its_tasks_when_unlocked(daemons: Daemons) -> None:
    node = daemons.ready("manager1")
    output = node.swarmlet("swarm", "init", "--autolock")
    key = unlock_key(node)
    assert f"    {key}\n" in output
    assert "run the `swarmlet swarm unlock`\ncommand and provide the following key" in output
    node.create("lasting")
    node.swarmlet("service", "create", "-d", "--replicas", "0", "--name", NAME, "none", "true")
    before = [task["ID"] for task in node.tasks("lasting")]
    sleeping = sleepers(daemons)

    reported = stop(daemons, "manager1")
    assert LOCKED in check(node, daemons, "\n", fails=True)
    assert "invalid key provided" in check(node, daemons, f"{WRONG}\n", fails=True)
    assert "error" not in check(node, daemons, f"{key}\n")
    daemons.ready("manager1")

    assert state_of(node) == "locked"
    # Other nodes are told nothing either, neither where they call nor where they join.
    for port in (layout.CLUSTER_PORT, layout.CLUSTER_PORT + PORT_OFFSET):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((daemons.nodes["manager1"].address, port), timeout=10)
    for words in (
        ("service", "ls"),
        ("node", "ls"),
        ("service", "create", "--name", "more", "none", "true"),
        ("swarm", "init"),
        ("swarm", "init", "--force-new-cluster"),
        ("swarm", "join", "--token", "SWMTKN-1-a-b", "127.0.0.1:2377"),
        ("swarm", "leave"),
        ("swarm", "update", "--autolock=false"),
        ("swarm", "unlock-key"),
        ("system", "backup", "--insecure", str(daemons.directory / "backup")),
    ):
        assert LOCKED in node.swarmlet(*words, fails=True), words
    output = node.swarmlet("swarm", "unlock", stdin=f"{WRONG}\n", fails=True)
    assert "swarm could not be unlocked: invalid key provided" in output
    assert sleepers(daemons) == sleeping
    node.swarmlet("swarm", "unlock", stdin=f"{key}\n")

    assert "swarm is not locked" in node.swarmlet("swarm", "unlock", fails=True)
    assert node.swarmlet("service", "ls", "--format", "{{.Name}}").split() == ["lasting", NAME]
    node.until(lambda: [task["ID"] for task in node.tasks("lasting")] == before, "the same task")
    assert sleepers(daemons) == sleeping
    hidden = [key, key.removeprefix("SWMKEY-1-"), NAME, *tokens(node)]
    reported += stop(daemons, "manager1")
    for path in daemons.nodes["manager1"].directory.rglob("*"):
        reported += path.read_bytes() if path.is_file() else b""
    assert not [text for text in hidden if text.encode() in reported]


@pytest.mark.slow
def test_a_reset_manager_drops_an_unlock_key_that_the_other_managers_have_lost(daemons: Daemons) -> None:
    first, second, third = (daemons.ready(name) for name in ("manager1", "manager2", "manager3"))
    first.swarmlet("swarm", "init", "--autolock")
    token = first.swarmlet("swarm", "join-token", "-q", "manager").strip()
    for node in (second, third):
        node.swarmlet("swarm", "join", "--token", token, daemons.nodes["manager1"].cluster_address)
    key, before = unlock_key(first), keys_of(daemons, "manager3")
    state, copy = daemons.nodes["manager1"].state_dir, daemons.directory / "copy"

    def start(name: str, key: str) -> None:
        daemons.ready(name).swarmlet("swarm", "unlock", stdin=f"{key}\n")

    stop(daemons, "manager2")
    stop(daemons, "manager1")
    shutil.copytree(state, copy, symlinks=True)
    start("manager1", key)
    lost = first.swarmlet("swarm", "unlock-key", "--rotate", "-q").strip()
    third.until(lambda: keys_of(daemons, "manager3") != before, "the rotation")
    stop(daemons, "manager3")
    stop(daemons, "manager1")
    shutil.rmtree(state)
    copy.rename(state)
    reset = daemons.nodes["manager3"].state_dir

    third.swarmlet("system", "repair", "--reset", "--state-dir", str(reset), stdin=f"{lost}\n")
    start("manager1", key)
    start("manager2", key)
    start("manager3", lost)

    def opens() -> bool:
        with suppress(unlockkey.InvalidUnlockKey):
            node_id = json.loads((reset / "node.json").read_text())["node_id"]
            return ManagerKeys.load(reset / "keys", node_id, unlock_key=unlockkey.from_text(key)).locks
        return False

    assert unlock_key(third) == key
    third.until(opens, "the swarm's key on the reset manager")


@pytest.mark.slow
def test_a_manager_that_was_down_unlocks_with_the_key_it_knew_and_then_with_the_new_one(
    daemons: Daemons,
) -> None:
    first, second, third = (daemons.ready(name) for name in ("manager1", "manager2", "manager3"))
    first.swarmlet("swarm", "init", "--autolock")
    token = first.swarmlet("swarm", "join-token", "-q", "manager").strip()
    for node in (second, third):
        node.swarmlet("swarm", "join", "--token", token, daemons.nodes["manager1"].cluster_address)
    old = unlock_key(first)
    stop(daemons, "manager3")
    first.until(lambda: "Unreachable" in first.swarmlet("node", "ls"), "manager3 missed")

    output = first.swarmlet("swarm", "unlock-key", "--rotate", errors=True)

    new = unlock_key(first)
    assert new != old
    assert output.startswith("Successfully rotated manager unlock key.\n\n")
    assert f"    {new}\n" in output
    assert "WARNING: keep the old unlock key: manager3 cannot be reached" in output
    daemons.ready("manager3")
    assert "needs the old key" in third.swarmlet("swarm", "unlock", stdin=f"{new}\n", fails=True)
    before = keys_of(daemons, "manager3")
    third.swarmlet("swarm", "unlock", stdin=f"{old}\n")
    third.until(lambda: keys_of(daemons, "manager3") != before, "the keys sealed anew")
    stop(daemons, "manager3")
    daemons.ready("manager3")
    assert "invalid key" in third.swarmlet("swarm", "unlock", stdin=f"{old}\n", fails=True)
    third.swarmlet("swarm", "unlock", stdin=f"{new}\n")

    first.swarmlet("swarm", "update", "--autolock=false")
    assert "no unlock key is set" in first.swarmlet("swarm", "unlock-key", fails=True)
    first.until(lambda: not any(is_sealed(daemons, name) for name in daemons.nodes), "no manager locked")
    stop(daemons, "manager2")
    daemons.ready("manager2")
    second.until(lambda: "manager3" in second.swarmlet("node", "ls"), "manager2 back by itself")
    output = first.swarmlet("swarm", "update", "--autolock=true")
    assert output.startswith("Swarm updated.\nTo unlock a swarm manager after it restarts")
    assert unlock_key(first) in output
    assert '"swarmlet swarm unlock-key"' in first.swarmlet("swarm", "update", "--autolock=true", errors=True)
    first.until(lambda: all(is_sealed(daemons, name) for name in daemons.nodes), "all managers locked")


def test_a_locked_manager_can_leave_with_force_without_the_key(daemons: Daemons) -> None:
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init", "--autolock")
    node.create("lasting")
    stop(daemons, "manager1")
    daemons.ready("manager1")

    node.swarmlet("swarm", "leave", "--force")

    assert state_of(node) == "inactive"
    assert sleepers(daemons) == set()
    left = {path.name for path in daemons.nodes["manager1"].state_dir.iterdir()}
    assert left == {"lock", "version.json"}
    node.swarmlet("swarm", "init")


def test_a_backup_opens_with_the_unlock_key_from_the_time_it_was_taken(
    daemons: Daemons, tmp_path: Path
) -> None:
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init", "--autolock")
    node.swarmlet("service", "create", "-d", "--replicas", "0", "--name", NAME, "none", "true")
    backup, old, new = tmp_path / "backup", tmp_path / "old", tmp_path / "new"
    old.write_text(unlock_key(node))
    node.swarmlet("system", "backup", "--unlock-key", str(backup))
    node.swarmlet("swarm", "unlock-key", "--rotate")
    new.write_text(unlock_key(node))
    node.swarmlet("swarm", "leave", "--force")

    output = node.swarmlet("system", "restore", "--unlock-key-file", str(new), str(backup), fails=True)
    assert "wrong unlock key" in output
    node.swarmlet("system", "restore", "--unlock-key-file", str(old), str(backup))

    assert NAME.encode() not in backup.read_bytes()
    assert NAME in node.swarmlet("service", "ls")
    assert unlock_key(node) == old.read_text()


@pytest.mark.parametrize("words", [("unlock",), ("unlock-key",)])
def test_outside_of_a_swarm_there_is_nothing_to_unlock(daemons: Daemons, words: tuple[str, ...]) -> None:
    node = daemons.ready("manager1")

    output = node.swarmlet("swarm", *words, fails=True)

    assert "not part of a swarm" in output or "not a swarm manager" in output


# ---- helpers


def unlock_key(node: Commands) -> str:
    key = node.swarmlet("swarm", "unlock-key", "-q").strip()
    assert len(key) == len(WRONG)
    return key


def state_of(node: Commands) -> str:
    info = json.loads(node.swarmlet("system", "info", "--format", "json"))
    return str(info["Swarm"]["LocalNodeState"])


def check(node: Commands, daemons: Daemons, stdin: str, *, fails: bool = False) -> str:
    directory = str(daemons.nodes["manager1"].state_dir)
    return node.swarmlet("system", "check", "--state-dir", directory, stdin=stdin, fails=fails)


def stop(daemons: Daemons, name: str) -> bytes:
    """Kills a daemon; what it has logged."""
    daemons.kill(name)
    return daemons.log(name).encode()


def keys_of(daemons: Daemons, name: str) -> bytes:
    return (daemons.nodes[name].state_dir / "keys").read_bytes()


def is_sealed(daemons: Daemons, name: str) -> bool:
    return b'"sealed"' in keys_of(daemons, name)


def tokens(node: Commands) -> list[str]:
    """The join tokens, and the secret part of each."""
    whole = [node.swarmlet("swarm", "join-token", "-q", role).strip() for role in ("worker", "manager")]
    return [*whole, *(token.rpartition("-")[2] for token in whole)]
