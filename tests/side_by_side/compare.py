"""Types commands on two swarms at once, and says where the answers differ.

What cannot be the same is masked: ids, times, tokens, certificates, addresses and the names of hosts.
"""

import difflib
import json
import os
import re
import shlex
import string
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from tests.docker_recorder import DOCKER

COMMAND_TIMEOUT_SECONDS: Final = 90
SETTLED_TIMEOUT_SECONDS: Final = 60
_POLL_SECONDS: Final = 0.1
_KEEPS = re.compile(r"([A-Z_]+)=(.*)")
_PROGRESS = re.compile(r"overall progress|\w+(/\d+)?: *(\w+ *)?$|verify: |rollback: ")
"""How often it is told is a matter of moments."""
_MASKS: Final = tuple(
    (re.compile(pattern, re.MULTILINE | re.DOTALL), shown)
    for pattern, shown in (
        (r"-----BEGIN [A-Z ]+-----.*?-----END [A-Z ]+-----\n*", "<pem>"),
        (r"SWMTKN-1-\w+-\w+", "<token>"),
        (r"SWMKEY-1-[\w+/=]+", "<key>"),
        (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?( ?(Z|[+-]\d{4}( UTC)?))?", "<time>"),
        (r"([Aa]bout an? \w+|[Ll]ess than a second|\d+ (second|minute|hour)s?) ago", "<age>"),
        (r"\b(?=\w*\d)[0-9a-z]{25}\b", "<id>"),
        (r"\b[0-9a-f]{64}\b", "<hash>"),
        (
            r"\b(?=[a-z]*\d)(?=\d*[a-z])[0-9a-z]{12}\b|^[0-9a-z]{12}(?= |$)|(?<=\"ID\": \")\w{12}(?=\")",
            "<short id>",
        ),
        (r"\b10\.(0|255)\.\d+\.\d+(/\d+)?", "<address>"),
        (r"\b02:42(:\w\w){4}\b", "<hardware address>"),
        (r'(vxlanid_list": ")[\d,]+', r"\1<number>"),
        (r"(Issuer (Subject|Public Key):\s*)\S+", r"\1<certificate>"),
        (
            r'"(Subject|Issuer|IssuerSubject|CertIssuerSubject|CertIssuerPublicKey)": "[^"]*"',
            r'"\1": "<certificate>"',
        ),
        (r'"Index": \d+', '"Index": <version>'),
        (r"rpc error: code = \w+ desc = ", ""),
        (r"[ \t]+", " "),
        (r" $", ""),
    )
)


@dataclass
class Node:
    name: str
    address: str
    socket: Path


@dataclass
class Swarm:
    """`first` manages, `second` is a worker."""

    first: Node
    second: Node
    directory: Path
    """With the files that commands name."""
    kept: dict[str, str] = field(default_factory=dict)

    def docker(self, node: Node, words: Sequence[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
        home = {"DOCKER_HOST": f"unix://{node.socket}", "DOCKER_CONFIG": str(self.directory)}
        return subprocess.run(
            [DOCKER, *words],
            input=stdin,
            capture_output=True,
            text=True,
            env=os.environ | self.kept | home,
            cwd=self.directory,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )

    def variables(self) -> dict[str, str]:
        first, second = self.first, self.second
        names = {"MANAGER": first.name, "WORKER": second.name}
        return self.kept | names | {"ADDRESS": first.address, "WORKER_ADDRESS": second.address}

    def neutral(self, text: str) -> str:
        """With the nodes' names and addresses as if they were the same everywhere."""
        for node, name in ((self.first, "first"), (self.second, "second")):
            text = re.sub(rf"\b{node.name}\b", name, text)
            text = re.sub(rf"\b{re.escape(node.address)}\b", f"<address of the {name}>", text)
        return text.replace(str(self.directory), "<directory>")


@dataclass(frozen=True)
class Difference:
    command: str
    lines: list[str]
    """Docker's with -, ours with +."""


def lines_of(script: str) -> list[str]:
    return [line for line in script.replace("\\\n", "").splitlines() if line.strip()]


def differences(script: Iterable[str], theirs: Swarm, ours: Swarm) -> Iterator[Difference]:
    with ThreadPoolExecutor(2) as pool:
        for line in script:
            output = list(pool.map(_typed, (theirs, ours), (line, line)))
            if output[0] != output[1]:
                lines = difflib.unified_diff(*(each.splitlines() for each in output), n=0, lineterm="")
                yield Difference(line, [each for each in lines if not each.startswith(("---", "+++", "@@"))])


def _typed(swarm: Swarm, line: str) -> str:
    """What is said to it, masked."""
    word, _, name = line.partition(" ")
    if word in _WAITS:
        _until(lambda: _WAITS[word](swarm, string.Template(name).substitute(swarm.variables())), line)
        return ""
    line, is_unordered = line.removeprefix("unordered: "), line.startswith("unordered: ")
    node = swarm.second if line.startswith("worker: ") else swarm.first
    command, _, stdin = line.removeprefix("worker: ").partition(" <<<")
    kept = _KEEPS.match(command)
    words = shlex.split(kept[2] if kept else command)
    done = swarm.docker(
        node, [string.Template(each).safe_substitute(swarm.variables()) for each in words], stdin.strip()
    )
    if kept:
        swarm.kept[kept[1]] = done.stdout.strip()
    output = masked(swarm.neutral(f"{_structured(done.stdout)}\n{done.stderr}\nstatus {done.returncode}"))
    return "\n".join(sorted(output.splitlines())) if is_unordered else output


def masked(text: str) -> str:
    for pattern, shown in _MASKS:
        text = pattern.sub(shown, text)
    lines: list[str] = []
    for line in text.splitlines():
        if not _PROGRESS.match(line):
            lines.append(line)
    return "\n".join(lines)


def _structured(text: str) -> str:
    """JSON with its keys in order, a line each: nobody reads them by their place."""
    read, shown, at = json.JSONDecoder().raw_decode, "", 0
    while at < len(text):
        begin = re.compile(r"^[\[{]|(?<= )\{", re.MULTILINE).search(text, at)
        if begin is None:
            break
        shown, at = shown + text[at : begin.start()], begin.start()
        try:
            value, at = read(text, at)
            shown += json.dumps(_ordered(value), indent=1, sort_keys=True)
        except ValueError:
            shown, at = shown + text[at], at + 1
    return shown + text[at:]


def _ordered(value: Any, key: str = "") -> Any:
    """Also what the client itself shows in any order."""
    if isinstance(value, dict):
        return {name: _ordered(each, name) for name, each in value.items()}
    if key == "Labels" and isinstance(value, str):
        return ",".join(sorted(value.split(",")))
    if isinstance(value, list):
        found = [_ordered(each) for each in value]
        return sorted(found) if key == "Env" else found
    return value


def _has_all(swarm: Swarm, service: str) -> bool:
    shown = swarm.docker(swarm.first, ["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]).stdout
    count = next((line.split()[1] for line in shown.splitlines() if line.split()[0] == service), "/")
    running = swarm.docker(
        swarm.first,
        ["service", "ps", "-f", "desired-state=running", "--format", "{{.CurrentState}}", service],
    ).stdout.splitlines()
    desired = swarm.docker(swarm.first, ["service", "ps", "--format", "{{.DesiredState}}", service]).stdout
    return "Remove" not in desired and (
        count.split("/")[0] == count.split("/")[1] == str(sum(each.startswith("Running") for each in running))
    )


def _is_settled(swarm: Swarm, service: str) -> bool:
    shown = swarm.docker(
        swarm.first, ["service", "ps", "--format", "{{.DesiredState}} {{.CurrentState}}", service]
    )
    return bool(shown.stdout) and all(
        line.startswith("Shutdown Failed") for line in shown.stdout.splitlines()
    )


def _is_gone(swarm: Swarm, service: str) -> bool:
    mine = ["ps", "--all", "--quiet", "--filter", f"label=com.docker.swarm.service.name={service}"]
    return not any(swarm.docker(node, mine).stdout for node in (swarm.first, swarm.second))


def _is_removed(swarm: Swarm, stack: str) -> bool:
    """Its networks go last; or nothing goes, where the client does not know a flag."""
    mine = ["--quiet", "--filter", f"label=com.docker.stack.namespace={stack}"]
    services, networks = (swarm.docker(swarm.first, [noun, "ls", *mine]) for noun in ("service", "network"))
    return bool(services.stdout) or not networks.stdout


def _is_ready_manager(swarm: Swarm, node: str) -> bool:
    shown = swarm.docker(swarm.first, ["node", "inspect", node, "--format", "{{json .}}"]).stdout
    found: dict[str, Any] = json.loads(shown or "{}")
    is_ready = found.get("Status", {}).get("State") == "ready"
    manages = found.get("ManagerStatus", {}).get("Reachability") == "reachable"
    return is_ready and (manages or found["Spec"]["Role"] == "worker")


def _is_down(swarm: Swarm, node: str) -> bool:
    return (
        "down" in swarm.docker(swarm.first, ["node", "inspect", node, "--format", "{{.Status.State}}"]).stdout
    )


def _is_rotated(swarm: Swarm, _: str) -> bool:
    template = "{{.Swarm.Cluster.RootRotationInProgress}}"
    return "false" in swarm.docker(swarm.first, ["info", "--format", template]).stdout


_WAITS: Final[Mapping[str, Callable[[Swarm, str], bool]]] = {
    "wait": _has_all,
    "settled": _is_settled,
    "gone": _is_gone,
    "removed": _is_removed,
    "ready": _is_ready_manager,
    "down": _is_down,
    "rotated": _is_rotated,
}


def _until(true: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + SETTLED_TIMEOUT_SECONDS
    while not true():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(_POLL_SECONDS)
