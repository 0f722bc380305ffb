"""Merges the files of a project by Compose's rules, and selects its services."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from swarmlet.compose.build_section import with_resolved_builds
from swarmlet.compose.envfile import add_dotenv, raw_variables
from swarmlet.compose.interpolation import Variables
from swarmlet.compose.project import (
    INCLUDED_MAX,
    File,
    NoSuchFile,
    Project,
    Reader,
    ReadFile,
    Source,
    absolute,
)
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.loading.discovery import Origin
from swarmlet.compose.up.loading.schema import FILE
from swarmlet.compose.yaml_loader import ComposeError, KeyPath, parse


@dataclass(frozen=True)
class Application:
    """A project as Compose sees it."""

    origin: Origin
    project: Project
    """With the selected services only."""
    inactive: Mapping[str, Any]
    """The other services, by name."""
    written: Mapping[str, str]
    """By their absolute paths, the sources of mounts that the files give as relative ones, or with `~`."""
    enabled: Sequence[str]
    """The names of the selected services, and of all others that the profiles enable; sorted."""

    @property
    def all_services(self) -> dict[str, Any]:
        """The selected and the inactive services, by name."""
        return {**self.inactive, **self.project.section("services")}


def read_application(origin: Origin, read_file: ReadFile, selected: Collection[str] = ()) -> Application:
    """Reads the `selected` services with their dependencies, or else all that the profiles enable.

    Records and raises errors as `project.read` does.
    """
    reader = _Reader(
        origin.variables, origin.variables, read_file, origin.findings, True, FILE, root=origin.directory
    )
    files = [file for source in origin.sources for file in reader.documents(source, origin.directory)]
    content = reader.together(files)
    all_services = {
        name: _with_implied_dependencies(service) for name, service in content.get("services", {}).items()
    }
    active = _active(all_services, origin.profiles, selected)
    content = {
        **content,
        "name": origin.name,
        "services": {name: all_services[name] for name in sorted(active)},
    }
    content.pop("version", None)
    project = reader.project(content, files, origin.directory)
    for name, service in project.section("services").items():
        reader.read_env_files(project, name, service)
    inactive = {name: service for name, service in all_services.items() if name not in active}
    resolved = with_resolved_builds({**content, "services": inactive}, origin.variables, origin.directory)
    enabled = sorted(active | _active(all_services, origin.profiles, ()))
    return Application(origin, project, resolved["services"], reader.written, enabled)


@dataclass(frozen=True)
class _Reader(Reader):
    written: dict[str, str] = field(default_factory=dict)
    root: Path = Path()
    """The folder of the main project."""

    def documents(self, source: Source, directory: Path) -> Iterator[File]:
        """Yields the YAML documents of the file; each overrides the earlier ones."""
        lines = source.text.split("\n")
        skipped = 0
        for _ in range(INCLUDED_MAX):
            document = parse("\n" * skipped + "\n".join(lines[skipped:]), source.name, self.budget)
            yield self.file_of(document, directory)
            if document.next_line <= skipped + 1:
                return
            skipped = document.next_line - 1
        raise ComposeError(f"{source.name} has more than {INCLUDED_MAX} documents")

    def together(self, files: Sequence[File]) -> dict[str, Any]:
        """The merged content. Unlike in a stack, a later value also wins if it is empty, zero or false."""
        content: dict[str, Any] = {}
        for number, file in enumerate(files, start=1):
            replaced = {path for later in files[number:] for path in later.document.replaced | later.emptied}
            content = self.schema.extend(content, self.completed(file, replaced))
        return content

    def completed(self, file: File, replaced: Set[KeyPath]) -> dict[str, Any]:
        return self._with_absolute_lists(file, super().completed(file, replaced))

    def _merge_included(self, content: dict[str, Any], included: Mapping[str, Any]) -> None:
        """Adds included objects, and the entries of `files` and `data`."""
        super()._merge_included(content, included)
        for key, entries in _lists_of(included).items():
            local_extension = content.get(EXTENSION, {})
            content[EXTENSION] = {**local_extension, key: [*local_extension.get(key, ()), *entries]}

    def _with_absolute_lists(self, file: File, owner: dict[str, Any]) -> dict[str, Any]:
        """Makes the entries of `files` and `data` absolute, if they are not relative to the main project."""
        lists = _lists_of(owner)
        if not lists or file.directory == self.root:
            return owner
        paths = {key: [self._absolute_path(file, entry) for entry in lists[key]] for key in lists}
        return {**owner, EXTENSION: {**owner[EXTENSION], **paths}}

    def _with_files(self, file: File, name: str, service: dict[str, Any], *, heir: str) -> dict[str, Any]:
        """The service with absolute paths. Its env files are read once it is known to be deployed."""
        if "env_file" in service:
            service["env_file"] = [
                {**env_file, "path": self._absolute_path(file, env_file["path"]), "variables": self.variables}
                for env_file in service["env_file"]
            ]
        if "label_file" in service:
            service["label_file"] = [self._absolute_path(file, path) for path in service["label_file"]]
        if "volumes" in service:
            service["volumes"] = [self._mount(file, mount) for mount in service["volumes"]]
        return self._with_absolute_lists(file, service)

    def _mount(self, file: File, mount: dict[str, Any]) -> dict[str, Any]:
        """Makes a bind mount's relative source absolute, and records how it was written."""
        source = mount.get("source", "")
        if mount["type"] != "bind" or not source or source.startswith("/"):
            return mount
        self.written[path := self._absolute_path(file, source)] = source
        return {**mount, "source": path}

    def _absolute_path(self, file: File, path: str) -> str:
        if path.startswith("~") and "HOME" in self.variables:
            return absolute(Path(self.variables["HOME"]), path[1:].lstrip("/"))
        return absolute(file.directory, path)

    def _with_environment(self, service: dict[str, Any]) -> dict[str, Any]:
        """Fills in variables without a value from the project's variables; empty ones stay empty."""
        for owner in (service, *service.get("pre_start", ())):
            if "environment" in owner:
                entries = owner["environment"].items()
                owner["environment"] = {
                    k: self._passed_on(k) if text is None else text for k, text in entries
                }
        return service

    def read_env_files(self, project: Project, name: str, service: dict[str, Any]) -> None:
        """Replaces `env_file` and `label_file` by their entries, over which the service's own win."""
        label_files = [{"path": path} for path in service.pop("label_file", ())]
        for key, file_key, files in (
            ("environment", "env_file", service.pop("env_file", ())),
            ("labels", "label_file", label_files),
        ):
            inline_values = service.get(key, {})
            file_values: dict[str, str] = {}
            for file in files:
                try:
                    file_values |= self._file_entries(file, {**file_values, **inline_values})
                except ComposeError as error:
                    if file.get("required", True) or not isinstance(error, NoSuchFile):
                        project.refuse(("services", name, file_key), str(error))
            if key == "environment":
                self.variables.outside.of_env_files.update(file_values.values())
            if file_values:
                service[key] = {**file_values, **inline_values}

    def _file_entries(self, file: Mapping[str, Any], earlier: Mapping[str, str | None]) -> dict[str, str]:
        """Reads the variables of an env or label file, which may refer to the `earlier` ones."""
        text = self._env_text(Path(file["path"]))
        project_variables = file.get("variables", self.variables)
        visible_values = {
            **{key: value for key, value in earlier.items() if value is not None},
            **project_variables,
        }
        variables = Variables(visible_values, self.budget)
        variables.lookups = self.variables.lookups
        if file.get("format") == "raw":
            return raw_variables(text, variables)
        file_values = add_dotenv(text, file["path"], variables, self.findings, visible_values.keys())
        self.variables.missing.update(variables.missing)
        return file_values


def _lists_of(owner: Mapping[str, Any]) -> dict[str, Sequence[str]]:
    """Returns the lists `files` and `data` of a file or a service."""
    return {key: entries for key, entries in owner.get(EXTENSION, {}).items() if key in ("files", "data")}


def _with_implied_dependencies(service: dict[str, Any]) -> dict[str, Any]:
    """Adds the services in `links` and `volumes_from` to `depends_on`."""
    others = [text.partition(":")[0] for key in ("links", "volumes_from") for text in service.get(key, ())]
    implied = {other: {"condition": "service_started"} for other in others if other != "container"}
    return {**service, "depends_on": {**implied, **service.get("depends_on", {})}} if implied else service


def _active(services: Mapping[str, Any], profiles: Sequence[str], selected: Collection[str]) -> set[str]:
    """Returns the selected or enabled services, with their dependencies.

    Naming a service enables its profiles.
    """
    if unknown := sorted(set(selected) - services.keys()):
        raise ComposeError(f"no such service: {', '.join(unknown)}")
    requested = {*profiles, *(profile for name in selected for profile in services[name].get("profiles", ()))}
    enabled = {
        name
        for name, service in services.items()
        if "profiles" not in service or requested.intersection((*service["profiles"], "*"))
    }
    active_names: set[str] = set()
    pending = list(selected or enabled)
    while pending:
        if (name := pending.pop()) in enabled and name not in active_names:
            active_names.add(name)
            pending += services[name].get("depends_on", {})
    return active_names
