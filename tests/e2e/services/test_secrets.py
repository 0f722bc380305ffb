"""A secret's life as a user types it: who gets it, its new version, and what is left of it."""

from __future__ import annotations

import hashlib

from tests.e2e import canary
from tests.e2e.labs import SLEEPER, Commands, Daemons

READER = (
    *("none", "sh", "-c"),
    "echo $(sha256sum < $SWARMLET_SECRETS_DIR/password) $(cat $SWARMLET_CONFIGS_DIR/where); exec sleep 3600",
)
"""Says which secret it has without telling it, and what its config says."""


def test_a_secret_follows_its_updates_and_is_nowhere_but_in_the_memory_of_its_users_node(
    calm: Commands,
) -> None:
    old, new = canary.fresh(), canary.fresh()
    calm.swarmlet("secret", "create", "key", "-", stdin=old)
    calm.swarmlet(
        *("config", "create", "--template-driver", "golang", "where", "-"),
        stdin="{{.Node.Hostname}} {{.Task.Slot}}",
    )
    given = ("--secret", "source=key,target=password", "--config", "where")
    calm.create("reader", "--constraint", "node.hostname==manager2", *given, *READER)

    output = [f"{_digest(old)} - manager2 1"]
    calm.until(lambda: _said(calm) == output, "the secret and the config in the task")
    (held,) = canary.files_with(old, calm.directory, canary.MEMORY)
    assert held.is_relative_to(canary.MEMORY) and calm.tasks("reader")[0]["ID"] in held.parts
    assert canary.processes_with(old) == []

    shown = calm.swarmlet("secret", "update", "key", "-", stdin=new)
    assert shown.startswith("key\nupdating service reader\n") and "converged" in shown
    output.append(f"{_digest(new)} - manager2 1")
    calm.until(lambda: _said(calm) == output, "the new secret")
    assert canary.files_with(old, calm.directory, canary.MEMORY) == []

    calm.swarmlet("service", "rollback", "reader")
    output.append(output[0])
    calm.until(lambda: _said(calm) == output, "the old secret again")
    refused = calm.swarmlet("secret", "rm", "key", fails=True)
    assert "secret 'key' is in use by the following service: reader" in refused

    calm.swarmlet("service", "rm", "reader")
    calm.until(lambda: not canary.files_with(old, canary.MEMORY), "the file gone with its task")
    calm.swarmlet("secret", "rm", "key")
    calm.swarmlet("config", "rm", "where")
    assert canary.files_with(old, calm.directory) + canary.files_with(new, calm.directory) == []


def test_a_secret_as_a_variable_follows_its_updates_and_reaches_no_disk(calm: Commands) -> None:
    old, new = canary.fresh(), canary.fresh()
    calm.swarmlet("secret", "create", "key", "-", stdin=f"{old}\n")
    script = 'echo $(printf %s "$KEY" | sha256sum); exec sleep 3600'
    calm.create("reader", "--secret", "source=key,env=KEY", "none", "sh", "-c", script)
    calm.until(lambda: _said(calm) == [f"{_digest(old)} -"], "the variable in the task")

    calm.swarmlet("secret", "update", "key", "-", stdin=new)

    calm.until(lambda: _said(calm)[-1] == f"{_digest(new)} -", "the new value")
    assert canary.files_with(new, calm.directory) == []
    calm.swarmlet("service", "rm", "reader")
    calm.swarmlet("secret", "rm", "key")


def test_a_node_that_leaves_keeps_no_secret(daemons: Daemons) -> None:
    secret = canary.fresh()
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init")
    node.swarmlet("secret", "create", "key", "-", stdin=secret)
    node.create("reader", "--secret", "key", *SLEEPER)
    assert canary.files_with(secret, canary.MEMORY)

    node.swarmlet("swarm", "leave", "--force")

    assert canary.files_with(secret, daemons.directory, canary.MEMORY) == []


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _said(commands: Commands) -> list[str]:
    """What the reader's tasks have said, the eldest first."""
    lines = commands.swarmlet("service", "logs", "--raw", "--timestamps", "reader").splitlines()
    return [line.split(" ", 1)[1] for line in sorted(lines)]
