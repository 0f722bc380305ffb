"""Translates a service's `build` section into the arguments and environment of `docker build`. Pure."""

import csv
import io
import os
from collections.abc import Iterator, Mapping
from typing import Any, Final

from swarmlet.api.errors import InvalidArgument

_TEXTS: Final = {"target": "target", "network": "network", "shm_size": "shm-size", "isolation": "isolation"}
_LISTS: Final = {
    "tags": "tag",
    "cache_from": "cache-from",
    "cache_to": "cache-to",
    "extra_hosts": "add-host",
    "entitlements": "allow",
}
_MAPPINGS: Final = {"args": "build-arg", "labels": "label", "additional_contexts": "build-context"}
_SWITCHES: Final = {"no_cache": "--no-cache", "pull": "--pull", "privileged": "--allow=security.insecure"}
SERVICE_CONTEXT: Final = "service:"
"""The prefix of an additional context that is the image of another service."""


def build_environment(
    build: Mapping[str, Any], variables: Mapping[str, str], inherited: Mapping[str, str]
) -> dict[str, str]:
    """Returns the environment of `docker build`: the inherited one, with the build's secrets.

    `variables` are the project's, which include those of `.env`.
    """
    names = [secret["environment"] for secret in build.get("secrets", ()) if "environment" in secret]
    return {**inherited, **{name: variables[name] for name in names if name in variables}}


def build_arguments(build: Mapping[str, Any], image: str, platform: str) -> list[str]:
    """Returns the arguments of `docker build`. An inline Dockerfile is read from standard input.

    Build arguments are passed with their values. In the environment they would change what Docker's client
    does, and buildx overwrites `DEBUG` there. `provenance` and `sbom` are left out: attestations are stored
    in registries, not in engines. Raises InvalidArgument for a secret that has no data on this computer.
    """
    return [f"--tag={image}", f"--platform={platform}", *_build_flags(build), "--", build["context"]]


def _build_flags(build: Mapping[str, Any]) -> Iterator[str]:
    if "dockerfile_inline" in build:
        yield "--file=-"
    elif dockerfile := build.get("dockerfile"):
        is_local = os.path.isabs(build["context"])  # noqa: PTH117
        yield f"--file={os.path.join(build['context'], dockerfile) if is_local else dockerfile}"  # noqa: PTH118
    yield from (f"--{flag}={build[key]}" for key, flag in _TEXTS.items() if build.get(key))
    yield from (f"--{flag}={item}" for key, flag in _LISTS.items() for item in build.get(key, ()))
    for key, flag in _MAPPINGS.items():
        yield from (f"--{flag}={name}={value}" for name, value in build.get(key, {}).items())
    yield from (flag for key, flag in _SWITCHES.items() if build.get(key))
    yield from (
        f"--ssh={name}={path}" if path else f"--ssh={name}" for name, path in build.get("ssh", {}).items()
    )
    for name, limit in build.get("ulimits", {}).items():
        yield (
            f"--ulimit={name}={limit['soft']}:{limit['hard']}"
            if isinstance(limit, Mapping)
            else f"--ulimit={name}={limit}"
        )
    for secret in build.get("secrets", ()):
        if not secret.keys() & {"file", "environment"}:
            raise InvalidArgument(
                f"build secret {secret['source']} must be declared below the top-level secrets, "
                "with a file or an environment"
            )
        source = f"src={secret['file']}" if "file" in secret else f"env={secret['environment']}"
        yield "--secret=" + _csv_line(f"id={secret.get('target') or secret['source']}", source)


def _csv_line(*fields: str) -> str:
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(fields)
    return line.getvalue()


def service_contexts(build: Mapping[str, Any]) -> dict[str, str]:
    """Maps each additional context of the form `service:NAME` to the name of that service."""
    contexts = build.get("additional_contexts", {}).items()
    return {
        name: context.removeprefix(SERVICE_CONTEXT)
        for name, context in contexts
        if context.startswith(SERVICE_CONTEXT)
    }
