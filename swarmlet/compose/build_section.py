"""The `build` section of a service: its keys, and its paths and variables resolved as by Compose."""

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from swarmlet.compose.field_types import Flag, Items, Merged, Pairs, Record, Scalar, Size, Text
from swarmlet.compose.interpolation import Variables
from swarmlet.compose.schema import SECRET_OR_NAME, SERVICE
from swarmlet.compose.syntax import TextOr

_REMOTE = re.compile(r"[a-z][a-z0-9+.-]*://|git@|github\.com/|service:")


class _Build(TextOr):
    """The field type of `build`: a context path, or a mapping."""

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> Any:
        return self.extend(base, later)

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> Any:
        return self.record.extend(base, override)

    def trimmed(self, value: Any) -> Any:
        return self.record.trimmed(value)

    def is_absent(self, value: Any) -> bool:
        # An empty section builds the project's folder.
        return value is None


BUILD = _Build(
    Record(
        {
            **dict.fromkeys(
                ("context", "dockerfile", "dockerfile_inline", "isolation", "network", "target"), Text()
            ),
            **dict.fromkeys(("cache_from", "cache_to", "entitlements", "platforms", "tags"), Items(Text())),
            **dict.fromkeys(("additional_contexts", "labels"), Pairs()),
            **dict.fromkeys(("no_cache", "privileged", "pull"), Flag()),
            **dict.fromkeys(("provenance", "sbom"), Scalar()),
            **{key: SERVICE.fields[key] for key in ("extra_hosts", "ulimits")},
            **dict.fromkeys(("args", "ssh"), Pairs(alone=None)),
            "secrets": Items(SECRET_OR_NAME),
            "shm_size": Size(),
        },
        unused=("no_cache_filter",),
    ),
    lambda text: {"context": text},
)


def with_build(file: Record) -> Record:
    """Returns the file schema with the `build` key added to services."""
    services = Merged(replace(SERVICE, fields={**SERVICE.fields, "build": BUILD}))
    return replace(file, fields={**file.fields, "services": services})


def with_absolute_paths(build: Mapping[str, Any], directory: Path) -> dict[str, Any]:
    """Returns the `build` section with its local context and SSH key paths resolved against `directory`."""

    def resolved(path: str) -> str:
        return path if _REMOTE.match(path) else os.path.normpath(directory / Path(path).expanduser())

    absolute_build = dict(build)
    if build.get("context"):
        absolute_build["context"] = resolved(build["context"])
    for key in build.keys() & {"additional_contexts", "ssh"}:
        absolute_build[key] = {name: path and resolved(path) for name, path in build[key].items()}
    return absolute_build


def with_default_contexts(content: Mapping[str, Any], directory: Path) -> Mapping[str, Any]:
    """Returns the content with `directory` as the context of each `build` section that names none."""
    services = {
        name: {**service, "build": {"context": str(directory), **service["build"]}}
        if "build" in service
        else service
        for name, service in content.get("services", {}).items()
    }
    return {**content, "services": services}


def with_resolved_builds(
    content: Mapping[str, Any], variables: Variables, directory: Path
) -> Mapping[str, Any]:
    """Returns the content with the defaults, arguments and secrets of its `build` sections filled in."""
    services = with_default_contexts(content, directory)["services"]
    for name, service in services.items():
        if "build" not in service:
            continue
        build = dict(service["build"])
        if "dockerfile_inline" not in build:
            build.setdefault("dockerfile", "Dockerfile")
        if "platform" in service:
            build.setdefault("platforms", [service["platform"]])
        if "args" in build:
            args = {
                key: variables.look_up(key) if text is None else text for key, text in build["args"].items()
            }
            build["args"] = {key: text for key, text in args.items() if text is not None}
        if "secrets" in build:
            build["secrets"] = [
                _with_origin(secret, content.get("secrets", {})) for secret in build["secrets"]
            ]
        services[name] = {**service, "build": build}
    return {**content, "services": services}


def _with_origin(reference: Mapping[str, Any], secrets: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the secret reference with the `file` or `environment` of the secret's declaration."""
    declared = secrets.get(reference["source"], {})
    return {**reference, **{key: declared[key] for key in ("file", "environment") if key in declared}}
