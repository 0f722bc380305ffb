"""Files that are too large, or expand too much, are refused with little time and memory."""

import json
import resource
import subprocess
import sys

import pytest

from tests.unit.compose.compose_files import a_stack

pytestmark = pytest.mark.integration

WEB = "services:\n  web:\n    image: a\n"


def lines(template, count):
    return "".join(template.format(n=n, next=n + 1) + "\n" for n in range(count))


def services(count, variables):
    environment = lines("      VARIABLE_{n}: value-{n}", variables)
    return "services:\n" + lines("  s{n}:\n    image: a\n    environment:\n" + environment, count)


HOSTILE = {
    "port ranges": (
        lambda: WEB + "    ports:\n" + lines('      - "1-65535:1-65535"', 200),
        "stack.yml:4: the stack has more than 50,000 ports",
    ),
    "long port ranges": (
        lambda: WEB + "    ports:\n" + lines('      - {{target: 1, published: "1-40000"}}', 200),
        "more than 50,000 ports",
    ),
    "aliases of a long text": (
        lambda: f"x-text: &t {'x' * 70_000}\n{WEB}    command: [{', '.join(['*t'] * 30_000)}]",
        "more than 32,000,000 characters (excessive aliasing)",
    ),
    "nested aliases": (
        lambda: "x-0: &a0 lol\n" + lines("x-{next}: &a{next} [*a{n}, *a{n}, *a{n}, *a{n}]", 30),
        "more than 100,000 values (excessive aliasing)",
    ),
    "nested merges": (
        lambda: "x-0: &a0 {a: b}\n" + lines("x-{next}: &a{next} {{<<: [*a{n}, *a{n}, *a{n}]}}", 30),
        "more than 100,000 values (excessive aliasing)",
    ),
    "brackets": (lambda: "a: " + "[" * 100_000, "nest"),
    "nested lists": (lambda: "a:\n" + "- " * 100_000, "nested too deeply"),
    "nested variables": (
        lambda: WEB + f"    user: {'${A:-' * 10_000}{'}' * 10_000}",
        "variables are nested too deeply",
    ),
    "25 MB of keys": (lambda: ("k" * 20 + ": v\n") * 1_050_000, "the file is too large: at most 8 MiB"),
    "unknown keys": (lambda: lines("key{n}: v", 20_000), "Reading stopped after 500 errors"),
    "many variables": (lambda: services(300, 500), "stack.yml: the stack has more than 100,000 values\n"),
    "a chain of extends": (
        lambda: "services:\n" + lines("  s{n}: {{extends: s{next}}}", 1200) + "  s1200: {image: a}",
        "stack.yml:2: service s0 extends a chain of more than 100 services",
    ),
    "a large service extended often": (
        lambda: services(1, 5000) + lines("  t{n}: {{extends: s0}}", 1000),
        "(through extends)",
    ),
    "an env file read often": (
        lambda: "services:\n" + lines("  s{n}: {{image: a, env_file: large.env}}", 1000),
        "(through env_file)",
    ),
    "a file without end": (lambda: WEB + "    env_file: /dev/zero", "/dev/zero: the file is too large"),
    "variables that double": (lambda: WEB, "characters (after variables are replaced)"),
}


def limit():
    resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))
    # Processor time, which other work on the machine does not use up.
    resource.setrlimit(resource.RLIMIT_CPU, (2, 2))


@pytest.mark.parametrize("name", HOSTILE)
def test_a_malicious_file_is_refused_with_its_cause_within_two_seconds_and_one_gibibyte(name, tmp_path):
    text, cause = HOSTILE[name]
    (tmp_path / "stack.yml").write_text(text())
    (tmp_path / "large.env").write_text(lines("A{n}=1", 5000))
    if name == "variables that double":
        (tmp_path / ".env").write_text("A0=1234\n" + lines("A{next}=$A{n}$A{n}", 40))
    command = [sys.executable, "-m", "swarmlet", "stack", "config", "-c", "stack.yml"]

    ended = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, preexec_fn=limit, check=False
    )

    assert (ended.returncode, cause in ended.stderr) == (1, True), ended.stderr[-500:]
    assert "Traceback" not in ended.stderr


def test_a_large_legitimate_file_loads():
    more = {
        "turn": {"image": "a", "ports": ["49152-65535:49152-65535/udp"], "configs": ["page"]},
        "script": {"image": "a", "command": "x" * 500_000},
    }
    configs = {"page": {"content": "<p>a line</p>\n" * 70_000}}

    stack = a_stack(services(300, 100), json.dumps({"services": more, "configs": configs}))

    assert len(stack.services) == 302
    assert len(stack.services["s299"].task_template.container_spec.env) == 100
    assert len(stack.services["turn"].endpoint_spec.ports) == 16_384
    assert len(stack.configs[0].data) == 980_000
