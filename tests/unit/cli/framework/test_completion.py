"""Tab completion in shells."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarmlet.api import pb
from tests.unit.cli.fakes import NODE_IDS, SERVICE_ID, FakeDaemon, network, node, service


@pytest.fixture
def populated(daemon: FakeDaemon) -> FakeDaemon:
    daemon.services[SERVICE_ID] = service()
    daemon.nodes = [node(1, "one"), node(2, "two")]
    daemon.networks = [network("front"), network("back", identifier=NODE_IDS[0])]
    daemon.secrets = [pb.Secret(spec={"name": "key"})]
    daemon.configs = [pb.Config(spec={"name": "site"})]
    return daemon


def offered(daemon: FakeDaemon, line: str) -> list[str]:
    """For the last word of the line, with the kind of each when that is not a plain word."""
    words = ["swarmlet", "-H", str(daemon.socket), *line.split(" ")]
    environment = {
        "_SWARMLET_COMPLETE": "bash_complete",
        "COMP_WORDS": "\n".join(words),
        "COMP_CWORD": str(len(words) - 1),
    }
    return daemon.run(env=environment).stdout.replace("plain,", "").split()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("se", ["secret", "service"]),
        ("node p", ["promote", "ps"]),
        ("service ls --f", ["--filter", "--format"]),
        ("service rm ", ["web"]),
        ("node inspect t", ["two"]),
        ("node update --availability drain o", ["one"]),
        ("node update --availability ", ["active", "pause", "drain"]),
        ("node update --role m", ["manager"]),
        ("service create --network ", ["back", "front"]),
        ("service update --network-add f", ["front"]),
        ("service update --update-order ", ["start-first", "stop-first"]),
        ("service create --mode g", ["global", "global-job"]),
        ("swarm join-token ", ["worker", "manager"]),
        ("secret create key ", ["file,"]),
        ("secret create ", []),
        ("secret rm ", ["key"]),
        ("config update s", ["site"]),
        ("config update site ", ["file,"]),
        ("stack deploy -c st", ["file,st"]),
        (
            "service ls --filter mo",
            ["mode=replicated", "mode=global", "mode=replicated-job", "mode=global-job"],
        ),
        ("service ps --filter desired-state=r", ["desired-state=running"]),
        ("events --filter type=s", ["type=service", "type=secret"]),
        ("node ls --format j", ["json"]),
        ("service create --constraint node.h", ["node.hostname==one", "node.hostname==two"]),
        ("service update --constraint-add node.role==m", ["node.role==manager"]),
        ("completion ", ["bash", "zsh", "fish"]),
    ],
)
def test_completion_offers_nouns_flags_values_names_and_files(
    populated: FakeDaemon, line: str, expected: list[str]
) -> None:
    assert offered(populated, line) == expected


def test_completion_offers_nothing_without_a_daemon(daemon: FakeDaemon, tmp_path: Path) -> None:
    daemon.socket = tmp_path / "nobody.sock"

    assert offered(daemon, "service rm ") == []


# What pressing the key does after `swarmlet node inspect `.
PRESSED = {
    "bash": (
        'eval "$(swarmlet completion bash)"; COMP_WORDS=(swarmlet node inspect ""); COMP_CWORD=3;'
        '$(complete -p swarmlet | sed "s/.*-F \\([^ ]*\\).*/\\1/") swarmlet; printf "%s\\n" "${COMPREPLY[@]}"'
    ),
    # Only the line editor has the real ones.
    "zsh": (
        "compdef() { complete=$1 }; compadd() { print -l -- $completions };"
        'eval "$(swarmlet completion zsh)"; words=(swarmlet node inspect ""); CURRENT=4; $complete'
    ),
    "fish": 'swarmlet completion fish | source; complete -C "swarmlet node inspect "',
}


@pytest.mark.integration
@pytest.mark.parametrize("shell", PRESSED)
def test_each_completion_script_works_in_its_shell(shell: str, populated: FakeDaemon, tmp_path: Path) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"needs {shell}")
    program = tmp_path / "swarmlet"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m swarmlet "$@"\n')
    program.chmod(0o755)
    environment = {
        **os.environ,
        "HOME": str(tmp_path),
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "SWARMLET_HOST": str(populated.socket),
    }

    output = subprocess.run(
        [shell, "-c", PRESSED[shell]], env=environment, capture_output=True, text=True, check=True
    )

    assert output.stdout.split() == ["one", "two"], output.stderr
    assert populated.asked(pb.ListNodesRequest)
