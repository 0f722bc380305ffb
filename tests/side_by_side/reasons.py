"""Differences that stay, and why ours is what people want; and flags that are not tried.

docs/reference/compared.md has those that somebody who comes from Docker will meet.
"""

import re
from collections.abc import Iterator
from typing import Final

from tests.docker_recorder import docker_says, flags_of
from tests.side_by_side.compare import Difference, lines_of
from tests.side_by_side.script import PARTS

NOUNS: Final = ("service", "stack", "node", "secret", "config", "network", "swarm")

REASONS: Final = (
    # What the command is, what differs in its answer, and why.
    (r"(secret|network) create .*nothing", "plugin", "adds what there is instead"),
    (r"network inspect back aux", r'AuxiliaryAddresses|"host"|}', "Docker does not show them"),
    (
        r"(network (ls|prune)|system prune)",
        "docker_gwbridge|Deleted Networks",
        "made when a container needs it, and not before",
    ),
    (
        r"worker: network inspect",
        "Gateway|Subnet",
        "Docker takes the first network of the pool for its ingress",
    ),
    (
        r"network inspect",
        r'^[{}]|[\]\[]|"(lb-|ingress-sbox|EndpointID|Name|IPv[46]Address|MacAddress|Peers|IP|Containers|Labels|EnableIPv4|AuxiliaryAddresses|host)',
        "no balancer takes an address on a node, and nodes do not gossip",
    ),
    (r".*len .Containers", "", "no balancer takes an address on a node"),
    (r"network rm front", "in use by", "by name, and says where"),
    (r"service create .*Nothing", "expanding hostname failed", "in the words of engine 20.10"),
    (
        r"service inspect",
        r'"(JobIteration|Index|CredentialSpec|SELinuxContext|NoNewPrivileges)": |^}',
        "client 29 shows zeros and nulls as they come",
    ),
    (r"network create .*nonsense", "nvalid", "in the words of newer engines"),
    (r".*--filter nothing=1", "nvalid filter", "in the words of newer engines"),
    (r"service create .*twins", "duplicate published ports provided", "says which port"),
    (r"service update|stack deploy", "^no task of .* is replaced", "Docker is silent about a rebuilt image"),
    (r"service ps .* job", "job", "Docker numbers them from 0, which reads as a node's id"),
    (r"service ps .* lost", "no suitable node", "says which constraint"),
    (
        r"node ps",
        r"^<short id>( (\\_ )?<id>\..* Complete Complete|$)",
        "Docker keeps the tasks of removed jobs",
    ),
    (r"node ls .*name=", "<id>", "Docker does not find a manager that was demoted"),
    (r"service create .*-job", "job progress: waiting", "said only while there are no tasks yet"),
    (r"node inspect", r"[sS]warmlet|FeatureLevel", "what only this swarm has"),
    (r"node update .*nothing", "vailability", "adds what there is instead"),
    (
        r"worker: network (create|ls)",
        "his node is not|worker node|ingress|docker_gwbridge",
        "workers have the networks of their tasks",
    ),
    (r".*--max-snapshots", "", "a manager keeps one snapshot, and backups are files"),
    (r"worker: swarm init --data-path-addr", "data path address", "adds what there is instead"),
    (r"worker: swarm join", "invalid join token|connect", "adds what to check"),
)

NOT_TRIED: Final = {
    "--credential-spec": "Windows alone has them, so the API refuses them",
    "--external-ca": "only refused here: there is no authority to ask",
    "--memory-swap": "of an API that no engine of Debian speaks",
    "--memory-swappiness": "the same",
    "--follow": "ends with its reader; tests/unit/engineapi/test_logs.py",
}


def explained(difference: Difference) -> str:
    """Why the difference stays; empty where it should not be."""
    typed = difference.command.removeprefix("unordered: ")
    for command, lines, reason in REASONS:
        if re.match(command, typed) and all(
            re.search(lines, each[1:].strip()) or not each[1:].strip() for each in difference.lines
        ):
            return reason
    return ""


def flags_not_tried() -> Iterator[str]:
    """Commands and flags that the client's help has and the script has not."""
    typed = [re.sub(r"^(\w+: )+", "", line) for part in PARTS.values() for line in lines_of(part)]
    for noun in NOUNS:
        _, _, listed = docker_says(noun, "--help").partition("\nCommands:\n")
        for verb in re.findall(r"^  ([a-z-]+) ", listed, re.MULTILINE):
            lines = [line for line in typed if re.match(rf"([A-Z]+=)?{noun} {verb}( |$)", line)]
            if not lines:
                yield f"{noun} {verb}"
            used = {word.partition("=")[0] for line in lines for word in line.split()}
            for flag in sorted(flags_of(noun, verb) - used - NOT_TRIED.keys() - {"--help"}):
                yield f"{noun} {verb} {flag}"
