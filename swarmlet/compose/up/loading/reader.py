"""Merges the files of a project by Compose's rules, and selects its services."""

from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from swarmlet.compose.build_section import with_resolved_builds
from swarmlet.compose.envfile import add_dotenv, raw_variables
from swarmlet.compose.interpolation import Variables
from swarmlet.compose.project import (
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
from swarmlet.compose.yaml_loader import ComposeError, EmptyFile, KeyPath, parse_all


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
    files = reader.files(origin.sources, origin.directory)
    if not files:
        raise EmptyFile(origin.sources[0].name)
    content = FILE.trimmed(reader.together(files))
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

    def files(self, sources: Sequence[Source], directory: Path, *, is_partial: bool = False) -> list[File]:
        """Reads all YAML documents of the sources; each overrides the earlier ones."""
        documents = [one for source in sources for one in parse_all(source.text, source.name, self.budget)]
        return [
            self.file_of(one, directory, is_partial=is_partial or number > 0 or "include" in one.content)
            for number, one in enumerate(documents)
        ]

    def _merged(self, content: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        return self.schema.extend(content, later)

    def completed(self, file: File, replaced: Set[KeyPath]) -> dict[str, Any]:
        content = self._with_absolute_lists(file, dict(file.content))
        return super().completed(replace(file, content=content), replaced)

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
                {**env_file, "path": self._absolute_path(file, env_file["path"])}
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
                    preset_values = (
                        inline_values if key == "environment" else {**inline_values, **file_values}
                    )
                    file_values |= self._file_entries(file, file_values, preset_values)
                except ComposeError as error:
                    if file.get("required", True) or not isinstance(error, NoSuchFile):
                        project.refuse(("services", name, file_key), str(error))
            if key == "environment":
                self.variables.outside.of_env_files.update(file_values.values())
            if file_values:
                service[key] = {**file_values, **inline_values}

    def _file_entries(
        self, file: Mapping[str, Any], earlier: Mapping[str, str], preset: Mapping[str, str | None]
    ) -> dict[str, str]:
        """Reads the variables of an env or label file.

        A reference means the first of: the project's variable, a `preset`, the file's own, an `earlier` one.
        """
        text = self._env_text(Path(file["path"]))
        preset_values = {key: value for key, value in preset.items() if value is not None} | self.variables
        is_raw = file.get("format") == "raw"
        variables = Variables(preset_values if is_raw else {**earlier, **preset_values}, self.budget)
        variables.lookups = self.variables.lookups
        if is_raw:
            return raw_variables(text, variables)
        file_values = add_dotenv(text, file["path"], variables, self.findings, preset_values.keys())
        self.variables.missing.update(variables.missing)
        return file_values


def _lists_of(owner: Mapping[str, Any]) -> dict[str, Sequence[str]]:
    """Returns the lists `files` and `data` of a file or a service."""
    return {key: entries for key, entries in owner.get(EXTENSION, {}).items() if key in ("files", "data")}


def _with_implied_dependencies(service: dict[str, Any]) -> dict[str, Any]:
    """Adds the services in `links` and `volumes_from` to `depends_on`."""
    implied = {
        text.partition(":")[0]: {"condition": "service_started", **settings}
        for key, settings in (("volumes_from", {}), ("links", {"restart": True}))
        for text in service.get(key, ())
        if not text.startswith("container:")
    }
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
