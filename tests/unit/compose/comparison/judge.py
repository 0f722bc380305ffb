"""Decides whether both programs read a project alike.

Docker Compose reads the project, and then the output of `swarmlet compose config`. So it fills in the same
defaults on both sides, and the judge needs to know few of them.
"""

import os
import re
import subprocess
from contextlib import chdir, suppress
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import yaml
from click.testing import CliRunner

from swarmlet.cli.root import cli
from tests.docker_client import PROGRAMS

COMPOSE = PROGRAMS / "docker-compose"
AGREE, INVALID, REFUSED, DIFFER = "agree", "invalid for Compose", "refused for a listed reason", "DIFFER"

REFUSALS = {
    r"\.x-swarmlet\.": "each file's x-swarmlet must be valid by itself, and Compose does not check it",
    r"invalid (duration \"\"|size: '')|soft is required": "an empty size, duration or ulimit is invalid",
    r"first document can name": "a later document renames the project, which would get new volumes unchecked",
    r"build\.ulimits\.nofile must be": "a build's ulimit has no value, which Compose refuses for a service",
}
"""What only Swarmlet refuses: a pattern of the error, and the reason."""

_SHORTHANDS = {
    "cpus": "resources.limits.cpus",
    "mem_limit": "resources.limits.memory",
    "mem_reservation": "resources.reservations.memory",
    "pids_limit": "resources.limits.pids",
    "scale": "replicas",
}
_BOOLEANS = {"True": "true", "False": "false"}
_SEQUENCES = ("command", "entrypoint", "test")
"""Lists in which a repeated entry means something."""
_UNORDERED = ("configs", "extra_hosts", "secrets", "ssh")
_NOT_COMPARED = re.compile(r"^\.x-|\.label_file\.|\.pre_start\.\d+\.environment\.\w+=None$")
"""Anchors, and the names of label files. Only Swarmlet gives a step the project's variables that it names."""
_DEFAULTS = re.compile(
    r"(\.attach|\.enable_ipv6|\.x-swarmlet\.(?!pin_volumes|single_writer).*)=([Ff]alse|)$|\.permissions=rwm$"
)
"""Values that Compose prints, and that mean the same as none."""
_EMPTY_MATTERS = re.compile(r"\.(command|entrypoint|networks\.\w+|[ABC])$")


@dataclass(frozen=True)
class Verdict:
    outcome: str
    detail: str = ""


class _Refused(Exception):
    pass


def compare(project, folder):
    """Writes the project into the empty folder, and has both programs read it."""
    for name, text in project.files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    variables = {"HOME": str(folder / "home"), **project.variables}
    with chdir(folder), mock.patch.dict(os.environ, variables, clear=True):
        result = CliRunner().invoke(cli, ["compose", *project.flags, "config"])
    if not isinstance(result.exception, SystemExit | None):
        return Verdict(DIFFER, f"crash: {result.exception!r}")
    try:
        expected = _config(folder, project.flags, variables)
    except _Refused as error:
        return Verdict(INVALID, str(error))
    if result.exit_code:
        reason = next((why for pattern, why in REFUSALS.items() if re.search(pattern, result.stderr)), None)
        return Verdict(REFUSED, reason) if reason else Verdict(DIFFER, f"refused: {result.stderr.strip()}")
    try:
        lines = _differences(expected, _read_again(folder, result.stdout))
    except _Refused as error:
        lines = [f"invalid output: {error}"]
    if not lines:
        return Verdict(AGREE)
    try:
        # Compose leaves a name or a context that is "" without its default, until it reads that again.
        expected = _read_again(folder, expected)
    except _Refused as error:
        return Verdict(INVALID, str(error))
    with suppress(_Refused):
        if not _differences(expected, _read_again(folder, result.stdout)):
            return Verdict(AGREE)
    return Verdict(DIFFER, "\n".join(lines))


def _config(folder, flags, variables):
    words = [COMPOSE, *flags, "config"]
    result = subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    if result.returncode:
        raise _Refused(result.stderr.strip().splitlines()[-1])
    return result.stdout


def _read_again(folder, text):
    """Has Compose read an output, without variables, so that it cannot fill in what Swarmlet has missed."""
    (folder / "output.yaml").write_text(text)
    return _config(folder, ["--file=output.yaml", "--env-file=/dev/null", "--profile=on"], {})


def _differences(*texts):
    expected, actual = map(_values_by_path, texts)
    pairs = {path: (expected.get(path), actual.get(path)) for path in sorted(expected | actual)}
    return [
        f"{path}: Compose {one!r}, here {other!r}"
        for path, (one, other) in pairs.items()
        if one != other and not _NOT_COMPARED.search(f"{path}={one}")
    ]


def _values_by_path(text):
    content = yaml.load(text, yaml.CSafeLoader)
    for service in content.get("services", {}).values():
        # Compose lists both of two entries for one file, and the later one hides the earlier.
        for key, folder in (("configs", "/"), ("secrets", "/run/secrets")):
            entries = service.get(key, ())
            by_path = {Path(folder, entry.get("target", entry["source"])): entry for entry in entries}
            service[key] = [*by_path.values()]
        for key, path in _SHORTHANDS.items():
            if key in service:
                service[f"deploy.{path}"] = service.pop(key)
    values = _flattened(content, "")
    return {
        path: _BOOLEANS.get(str(value), str(value))
        for path, value in values
        if not _DEFAULTS.search(f"{path}={value}")
    }


def _flattened(value, path):
    key = path.rpartition(".")[2]
    if isinstance(value, list) and key not in _SEQUENCES:
        entries = [entry for number, entry in enumerate(value) if entry not in value[:number]]
        value = dict(enumerate(sorted(entries, key=repr) if key in _UNORDERED else entries))
    if isinstance(value, dict) and value:
        for name, item in value.items():
            yield from _flattened(item, f"{path}.{name}")
    elif value not in (None, {}) or _EMPTY_MATTERS.search(path):
        yield path, None if value == {} else value
