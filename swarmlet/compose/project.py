"""Reads, completes and merges Compose files: everything that a stack consists of, in the long form."""

import os
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from swarmlet.api.labels import STACK_LABEL
from swarmlet.compose.build_section import (
    with_absolute_paths,
    with_build,
    with_default_contexts,
    with_resolved_builds,
)
from swarmlet.compose.diagnostics import Diagnostics, ignored_options
from swarmlet.compose.envfile import add_dotenv, variables_in
from swarmlet.compose.field_types import Location, Record
from swarmlet.compose.interpolation import Variables, interpolate
from swarmlet.compose.limits import DEPTH_MAX, FILE_BYTES_MAX, Budget, TooLarge, located
from swarmlet.compose.schema import DEPRECATED, EXTENSION, FILE
from swarmlet.compose.unused import unused_in_stack, unused_keys
from swarmlet.compose.yaml_loader import ComposeError, Document, KeyPath, parse, without
from swarmlet.util.textfile import decode

type ReadFile = Callable[[Path], bytes]
ANOTHER_DOCUMENT = "another document begins here, which is not read"
INCLUDED_MAX = 100
"""The most files that a project may include, counting repeats."""
_PROFILES_VARIABLE = "COMPOSE_PROFILES"
_INCLUDED = ("services", "networks", "volumes", "secrets", "configs", "models", EXTENSION)
"""The sections that are taken from an included file."""


@dataclass(frozen=True)
class Source:
    """A Compose file as the user gave it; `name` is for errors."""

    name: str
    text: str


@dataclass(frozen=True)
class Project:
    content: Mapping[str, Any]
    """The merged content of all files, as FILE reads it."""
    documents: Sequence[Document]
    read_file: ReadFile
    variables: Variables
    findings: Diagnostics
    invalid_paths: Set[KeyPath] = frozenset()
    """Paths of invalid values, which were left out."""
    directory: Path = Path()
    """The base of the relative paths that reading has left as they are."""
    stack: str = ""
    """The stack's name in the cluster; empty until `convert` sets it."""

    @property
    def warnings(self) -> Sequence[str]:
        """Warnings about ignored keys, unset variables and values with a surprising meaning."""
        unset = [
            f'The "{name}" variable is not set. Defaulting to a blank string.'
            for name in sorted(self.variables.missing)
        ]
        return [*unset, *self.findings.warnings(), *ignored_options(self.findings.ignored, DEPRECATED)]

    def section(self, name: str) -> Mapping[str, Any]:
        entries: Mapping[str, Any] = self.content.get(name, {})
        return entries

    def name_of(self, kind: str, name: str) -> str:
        """An object's name in the cluster; `kind` is its section of the file: "networks", "volumes" ..."""
        declared: Mapping[str, Any] = self.section(kind).get(name, {})
        return declared.get("name") or f"{self.stack}_{name}"

    def labels(self, labels: Mapping[str, str] | None) -> dict[str, str]:
        """Returns the labels with the stack's namespace label added."""
        return {**(labels or {}), STACK_LABEL: self.stack}

    def read_relative(self, path: str) -> bytes:
        """Reads a file whose path is relative to the project's directory. Raises OSError."""
        return self.read_file(self.directory / path)

    def refuse(self, path: KeyPath, text: str) -> None:
        """Records an error at `path` in the last file that has it, unless its value was already invalid."""
        if not any(path[: len(error)] == error for error in self.invalid_paths):
            document, nearest_path = self._place_of(path)
            self.findings.add(document.error(nearest_path, text))

    def warn(self, path: KeyPath, text: str) -> None:
        document, nearest_path = self._place_of(path)
        self.findings.warn(document.name, document.line_of(nearest_path), text)

    def _place_of(self, path: KeyPath) -> tuple[Document, KeyPath]:
        """Finds the longest prefix of `path` in any file; returns the last such document and the prefix."""
        for end in range(len(path), 0, -1):
            for document in reversed(self.documents):
                if path[:end] in document.lines:
                    return document, path[:end]
        return self.documents[-1], ()


def read(
    sources: Sequence[Source],
    environment: Mapping[str, str],
    directory: Path,
    read_file: ReadFile,
    *,
    interpolated: bool = True,
    with_builds: bool = False,
) -> Project:
    """Reads and merges Compose files into a project; later files override earlier ones.

    `directory` is the base of relative paths, and has the `.env` file. Invalid values are left out and
    recorded in the project's findings: `convert` reports them with its own. Callers that do not call
    `convert` must call `findings.check`. Raises ComposeError for a file that cannot be read at all,
    and TooLarge. Without `with_builds`, `build` is ignored.
    """
    findings = Diagnostics()
    variables = Variables(environment, Budget())
    schema = with_build(FILE) if with_builds else FILE
    reader = Reader(environment, variables, read_file, findings, interpolated, schema)
    reader.add_dotenv(directory)
    files = reader.files(sources, directory)
    content = reader.together(files)
    content = {**content, "services": _enabled(content.get("services", {}), variables)}
    for name, error in reader.env_file_errors:
        if name in content["services"]:
            findings.add(error)
    project = reader.project(content, files, directory)
    for path, text in unused_in_stack(project.content) if interpolated else ():
        project.warn(path, text)
    return project


class NoSuchFile(ComposeError):
    """The file does not exist, or is a directory."""


def read_bytes(path: Path, read_file: ReadFile) -> bytes:
    """Reads a file. Raises NoSuchFile, ComposeError for a file that cannot be read, or TooLarge."""
    try:
        data = read_file(path)
    except OSError as error:
        kind = NoSuchFile if isinstance(error, FileNotFoundError | IsADirectoryError) else ComposeError
        raise kind(f"open {path}: {(error.strerror or str(error)).lower()}") from None
    if len(data) > FILE_BYTES_MAX:
        raise TooLarge(f"{path}: the file is too large: at most {FILE_BYTES_MAX >> 20} MiB are read")
    return data


def read_text(path: Path, read_file: ReadFile) -> str:
    """Reads and decodes a file. Raises like `read_bytes`."""
    try:
        return decode(read_bytes(path, read_file), str(path))
    except ValueError as error:
        raise ComposeError(str(error)) from None


@dataclass(frozen=True)
class File:
    """A parsed and validated Compose file, before `include` and `extends` are resolved."""

    document: Document
    directory: Path
    content: Mapping[str, Any] = field(repr=False)
    overriding: Mapping[str, Set[KeyPath]] = field(repr=False)
    """By service, the paths at which it inherits nothing, because they are tagged."""
    included_services: Mapping[str, Any] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class Reader:
    """Reads the files of one project by the rules of `docker stack deploy`."""

    environment: Mapping[str, str]
    variables: Variables
    """The variables of the environment and of `.env`."""
    read_file: ReadFile
    findings: Diagnostics
    interpolated: bool
    schema: Record
    including: tuple[Path, ...] = ()
    """The files whose includes led here."""
    included: list[Document] = field(default_factory=list)
    """The documents that any reader of the project has included."""
    extended: dict[Path, File] = field(default_factory=dict)
    env_files: dict[Path, tuple[str, ...]] = field(default_factory=dict)
    env_file_errors: list[tuple[str, ComposeError]] = field(default_factory=list)
    """Each with the service that needs the file. Only the merged files tell whether that is enabled."""

    @property
    def budget(self) -> Budget:
        return self.variables.budget

    def project(self, content: Mapping[str, Any], files: Sequence[File], directory: Path) -> Project:
        """Builds the Project from merged content: resolves `build` sections and warns of unused keys."""
        content = with_resolved_builds(content, self.variables, directory)
        invalid_paths = frozenset(problem.path for problem in self.findings.problems if problem.path)
        documents = [*self.included, *(file.document for file in files)]
        project = Project(
            content, documents, self.read_file, self.variables, self.findings, invalid_paths, directory
        )
        for path, text in unused_keys(content) if self.interpolated else ():
            project.warn(path, text)
        return project

    def add_dotenv(self, directory: Path) -> None:
        """Adds the variables of `.env`, if there is one."""
        with suppress(NoSuchFile):
            self._add_variables([directory / ".env"])

    def _add_variables(self, paths: Sequence[Path]) -> None:
        """Loads env files. Later files override earlier ones, but not existing variables."""
        preset_names = set(self.variables)
        for path in paths:
            add_dotenv(self._env_text(path), str(path), self.variables, self.findings, preset_names)

    def _env_text(self, path: Path) -> str:
        """Reads an env file, and charges its size to the budget."""
        text = read_text(path, self.read_file)
        with located(str(path)):
            self.budget.values.use(text.count("\n"), "counting the lines of env files")
            self.budget.characters.use(len(text))
        return text

    def files(self, sources: Sequence[Source], directory: Path, *, is_partial: bool = False) -> list[File]:
        """Parses, interpolates and validates the first YAML document of each source."""
        documents = [parse(source.text, source.name, self.budget) for source in sources]
        for document in documents:
            if document.next_line:
                self.findings.warn(document.name, document.next_line, ANOTHER_DOCUMENT)
        return [self.file_of(document, directory, is_partial=is_partial) for document in documents]

    def file_of(self, document: Document, directory: Path, *, is_partial: bool) -> File:
        """Interpolates a parsed document and validates it against the schema, recording its errors."""
        for problem in document.problems:
            self.findings.add(problem)
        if self.interpolated:
            document = interpolate(document, self.variables, self.findings)
        location = Location(
            document, self.findings, self.budget, keeps_variables=not self.interpolated, is_partial=is_partial
        )
        content = self.schema.read(document.content, location)
        return File(document, directory, content, _by_service(document.replaced))

    def together(self, files: Sequence[File]) -> dict[str, Any]:
        """The merged content of all files; later ones override earlier ones."""
        content: dict[str, Any] = {}
        for number, file in enumerate(files, start=1):
            replaced = {path for later in files[number:] for path in later.document.replaced}
            content = self._merged(content, self.completed(file, replaced))
        return content

    def _merged(self, content: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        return self.schema.merge(content, self.schema.trimmed(later))

    def completed(self, file: File, replaced: Set[KeyPath]) -> dict[str, Any]:
        """Returns the file's content with `include` and `extends` resolved, and with absolute paths.

        Leaves out the paths in `replaced`: later files replace them, so they are not even read.
        """
        content = dict(without(file.content, replaced))
        included = self._all_included(file, content.pop("include", ()))
        file = replace(file, included_services=included.get("services", {}))
        included = dict(without(included, replaced))
        inside = _by_service(replaced)
        content["services"] = {
            name: self._completed_service(file, name, inside.get(name, frozenset()))
            for name in included.pop("services", {}) | content.get("services", {})
        }
        for kind in {"secrets", "configs"} & content.keys():
            content[kind] = {
                name: self._with_absolute_path(file, "file", declaration)
                for name, declaration in content[kind].items()
            }
        return self.schema.extend(included, content)

    def _all_included(self, file: File, includes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Returns the objects that the file includes. As in Compose, an earlier entry wins."""
        content: dict[str, Any] = {}
        for number, include in enumerate(includes):
            try:
                content = self.schema.extend(self._included(file, include), content)
            except ComposeError as error:
                self.findings.add(file.document.error(("include", number), str(error)))
        # Compose lets a tag replace the keys of an included object, but not the object itself.
        return dict(without(content, {path for path in file.document.replaced if len(path) > 2}))

    def _included(self, file: File, include: Mapping[str, Any]) -> dict[str, Any]:
        """The merged content of included files: a project of their own, with its directory and `.env`."""
        paths = [Path(absolute(file.directory, path)) for path in include["path"]]
        directory = Path(absolute(file.directory, include.get("project_directory", str(paths[0].parent))))
        if repeated := next((path for path in paths if path in self.including), None):
            raise ComposeError(f"{repeated} includes itself: remove the include that leads back to it")
        if len(self.included) + len(paths) > INCLUDED_MAX:
            raise ComposeError(f"more than {INCLUDED_MAX} files are included")
        variables = Variables(self.variables, self.budget)
        reader = replace(
            self, variables=variables, including=(*self.including, *paths), extended={}, env_files={}
        )
        reader._add_variables([Path(absolute(file.directory, name)) for name in include.get("env_file", ())])
        if "env_file" not in include:
            reader.add_dotenv(directory)
        files = reader.files(
            [Source(str(path), read_text(path, self.read_file)) for path in paths], directory
        )
        self.included.extend(included_file.document for included_file in files)
        content = with_default_contexts(reader.together(files), directory)
        self.variables.missing.update(reader.variables.missing)
        return {section: content[section] for section in _INCLUDED if section in content}

    def _completed_service(self, file: File, name: str, replaced: Set[KeyPath]) -> dict[str, Any]:
        """Resolves a service's `extends` and environment. On an error, records it and returns {}."""
        try:
            with located(f"{file.document.name}:{file.document.line_of(('services', name))}"):
                return self._with_environment(self._service(file, name, (), replaced))
        except ComposeError as error:
            error.path = ("services", name)
            self.findings.add(error)
            return {}

    def _service(
        self, file: File, name: str, heirs: tuple[tuple[str, str], ...], replaced: Set[KeyPath]
    ) -> dict[str, Any]:
        """Returns the service merged over an included one of its name, and over the services that it extends.

        `heirs` is the chain of services that extend this one. The overridden paths in `replaced` are left
        out.
        """
        service = dict(without(file.content.get("services", {}).get(name, {}), replaced))
        extended = service.pop("extends", None)
        service = self._with_files(file, name, service, heir=heirs[0][1] if heirs else name)
        if "build" in service:
            service["build"] = with_absolute_paths(service["build"], file.directory)
        service = self._extend(without(file.included_services.get(name, {}), replaced), service)
        if extended is None:
            return service
        path = ("services", name, "extends")
        heirs = (*heirs, (file.document.name, name))
        if len(heirs) > DEPTH_MAX:
            raise TooLarge(f"service {heirs[0][1]} extends a chain of more than {DEPTH_MAX} services")
        origin = self._extended_file(file, extended["file"]) if extended.get("file") else file
        desired = extended["service"]
        if (origin.document.name, desired) in heirs:
            raise file.document.error(
                path, f"service {name} extends itself: remove the extends that leads back to it"
            )
        if desired not in origin.content.get("services", {}) and desired not in origin.included_services:
            text = f'cannot extend service "{desired}" in {origin.document.name}: service not found'
            raise file.document.error(path, text)
        base = self._service(origin, desired, heirs, replaced | file.overriding.get(name, frozenset()))
        values, characters = _size(base)
        self.budget.copies.use(values, "through extends")
        self.budget.characters.use(characters, "through extends")
        if len(heirs) == 1:
            self.budget.ports.use(len(base.get("ports", ())), "counting those that services inherit")
        return self._extend(base, service)

    def _extend(self, base: dict[str, Any], service: dict[str, Any]) -> dict[str, Any]:
        return dict(self.schema.fields["services"].extend({"": base}, {"": service})[""])

    def _extended_file(self, file: File, name: str) -> File:
        """Loads and caches the file that an `extends` names, relative to `file`."""
        path = Path(absolute(file.directory, name))
        if path not in self.extended:
            source = Source(str(path), read_text(path, self.read_file))
            merged = File(Document(source.name, {}, {}), path.parent, {}, {})
            for later in self.files([source], path.parent, is_partial=True):
                earlier = without(merged.content, later.document.replaced)
                merged = replace(later, content=self.schema.extend(earlier, dict(later.content)))
            self.extended[path] = merged
        return self.extended[path]

    def _with_files(self, file: File, name: str, service: dict[str, Any], *, heir: str) -> dict[str, Any]:
        """The service with the entries of its env files, and with absolute paths of its mounts.

        `heir` is the service that it is read for: itself, or one that extends it.
        """
        for env_file in service.pop("env_file", ()):
            try:
                entries = self._entries(Path(absolute(file.directory, env_file["path"])))
                service.setdefault("env_file", []).append(entries)
            except ComposeError as error:
                if env_file.get("required", True) or not isinstance(error, NoSuchFile):
                    problem = file.document.error(("services", name, "env_file"), str(error))
                    self.env_file_errors.append((heir, problem))
        if "volumes" in service:
            service["volumes"] = [self._with_source(file, volume) for volume in service["volumes"]]
        return service

    def _entries(self, path: Path) -> tuple[str, ...]:
        """Returns the `KEY=VALUE` entries of an env file, and charges each use to the budget."""
        if path not in self.env_files:
            text = self._env_text(path)
            self.env_files[path] = tuple(variables_in(text, str(path), self.variables, self.findings))
        entries = self.env_files[path]
        self.variables.outside.of_env_files.update(entry.partition("=")[2] for entry in entries)
        self.budget.copies.use(len(entries), "through env_file")
        self.budget.characters.use(sum(map(len, entries)), "through env_file")
        return entries

    def _with_environment(self, service: dict[str, Any]) -> dict[str, Any]:
        """Merges the env files into `environment`, and fills in variables that have no value.

        `environment` wins over the env files, even if it is inherited.
        """
        entries = (entry.split("=", 1) for entries in service.pop("env_file", ()) for entry in entries)
        environment = {**dict(entries), **service.get("environment", {})}
        if environment:
            # Docker's rule: a variable without a value, or with an empty one, gets the user's own. Docker has
            # no `.env`, so that is not used for empty ones.
            service["environment"] = {
                key: self._passed_on(key) if value is None else value or self._of_user(key)
                for key, value in environment.items()
            }
        for owner in (service, service.get(EXTENSION, {})):
            for step in owner.get("pre_start", ()):
                variables = step.get("environment", {})
                variables.update({key: self._passed_on(key) for key in variables if variables[key] is None})
        return service

    def _of_user(self, name: str) -> str:
        """Returns a variable of the user's environment, or "", and records the value for redaction."""
        value = self.environment.get(name, "")
        self.variables.outside.inserted.add(value)
        return value

    def _passed_on(self, name: str) -> str | None:
        """Returns the project's value for a variable that a file names without one; None if unset."""
        return None if self.variables.look_up(name) is None else self.variables.inserted(name)

    def _with_source(self, file: File, volume: dict[str, Any] | str) -> dict[str, Any] | str:
        """Makes a bind mount's source absolute, and records a relative one. Other mounts are unchanged."""
        if isinstance(volume, str) or volume.get("type") != "bind":
            return volume
        source = volume.get("source", "")
        if source and not source.startswith("/"):
            self.findings.relative_mounts.add(source)
        if source.startswith("~") and "HOME" in self.variables:
            return {**volume, "source": self.variables["HOME"] + source[1:]}
        return self._with_absolute_path(file, "source", volume)

    def _with_absolute_path(self, file: File, key: str, declaration: dict[str, Any]) -> dict[str, Any]:
        return (
            {**declaration, key: self._absolute_path(file, declaration[key])}
            if declaration.get(key)
            else declaration
        )

    def _absolute_path(self, file: File, path: str) -> str:
        """Resolves a path that the file names. Unlike Compose, Docker's client does not expand `~` here."""
        return absolute(file.directory, path)


def _by_service(paths: Set[KeyPath]) -> dict[str, set[KeyPath]]:
    """Groups the paths below `services.NAME` by service, without that prefix."""
    paths_by_service: dict[str, set[KeyPath]] = {}
    for path in paths:
        if len(path) > 2 and path[0] == "services":
            paths_by_service.setdefault(str(path[1]), set()).add(path[2:])
    return paths_by_service


def _size(value: Any) -> tuple[int, int]:
    """Counts the values and the characters in a nested structure."""
    values = characters = 0
    pending = [value]
    while pending:
        item = pending.pop()
        values += 1
        if isinstance(item, str):
            characters += len(item)
        elif isinstance(item, dict):
            characters += sum(map(len, item))
            pending += item.values()
        elif isinstance(item, list | tuple):
            pending += item
    return values, characters


def absolute(directory: Path, path: str) -> str:
    return path if path.startswith("/") else os.path.normpath(directory / path)


def _enabled(services: Mapping[str, Any], variables: Mapping[str, str]) -> dict[str, Any]:
    """Returns the services that have no profile, or an enabled one."""
    requested = {profile.strip() for profile in variables.get(_PROFILES_VARIABLE, "").split(",")}
    enabled_services = {}
    for name, service in services.items():
        profiles = service.get("profiles", ())
        if not profiles or requested.intersection((*profiles, "*")):
            enabled_services[name] = {key: value for key, value in service.items() if key != "profiles"}
    return enabled_services
