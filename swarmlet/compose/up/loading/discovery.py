"""Finds a project as Compose does: its files, its folder, its variables and its name."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from swarmlet.compose.diagnostics import Diagnostics
from swarmlet.compose.envfile import add_dotenv
from swarmlet.compose.interpolation import Variables, substitute
from swarmlet.compose.project import ReadFile, Source, absolute, read_text
from swarmlet.compose.yaml_loader import ComposeError, parse_all

STANDARD_INPUT = "-"
_NAME_VARIABLE = "COMPOSE_PROJECT_NAME"
_FILES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDES = tuple(
    f"{stem}.override.{suffix}" for stem in ("compose", "docker-compose") for suffix in ("yml", "yaml")
)


class NoFiles(ComposeError):
    """No Compose file is named, and the folder has none."""


@dataclass(frozen=True)
class Options:
    """The flags of `compose`."""

    files: Sequence[str] = ()
    project_name: str = ""
    project_directory: str = ""
    env_files: Sequence[str] = ()
    profiles: Sequence[str] = ()


@dataclass(frozen=True)
class Origin:
    """The sources of a project: its files, folder, variables and name."""

    name: str
    directory: Path
    sources: Sequence[Source]
    variables: Variables
    """The variables of the environment and of the project's env files."""
    profiles: Sequence[str]
    findings: Diagnostics
    implicit_override: Path | None = None
    """The override file, if it was found beside the Compose file and not named."""
    overridden_name: str = ""
    """The name that the files or the folder give the project, if the user has given it another."""
    is_named_after_folder: bool = False

    def is_set(self, variable: str) -> bool:
        """Whether the variable has a true value, such as "1" or "yes"."""
        return _is_true(self.variables, variable)


def discover(options: Options, environment: Mapping[str, str], cwd: Path, read_file: ReadFile) -> Origin:
    """Finds the project's files, name, variables and profiles.

    Raises ComposeError. `read_file` gets the path "-" for standard input.
    """
    variables, findings = Variables(environment), Diagnostics()
    named = options.env_files or _split_list(environment.get("COMPOSE_ENV_FILES", ""), ",")
    paths = _absolute_paths(options.files, cwd)
    first = _project_directory(options, paths, cwd)
    # The `.env` of the current folder may name the files, and their folder may have another one.
    _add_env_files(_absolute_paths(named, cwd) or _dotenv(first, variables), variables, findings, read_file)
    if not paths:
        separator = variables.get("COMPOSE_PATH_SEPARATOR") or os.pathsep
        paths = _absolute_paths(_split_list(variables.get("COMPOSE_FILE", ""), separator), cwd)
    is_implicit, paths = not paths, paths or _default_files(first)
    directory = _project_directory(options, paths, cwd)
    if directory != first and not named:
        _add_env_files(_dotenv(directory, variables), variables, findings, read_file)
    sources = [
        Source(os.path.relpath(path, cwd) if path.is_absolute() else "stdin", read_text(path, read_file))
        for path in paths
    ]
    requested_name = options.project_name or variables.get(_NAME_VARIABLE, "")
    try:
        # With a copy, as the name may use a variable that is set below.
        written = _written_name(sources, Variables({**variables}))
    except ComposeError:
        if not requested_name:
            raise
        written = ""
    default_name = written or _normalize_project_name(directory.name)
    name = variables[_NAME_VARIABLE] = checked_name(requested_name) or default_name
    if not name:
        raise ComposeError(f"the name of {directory} gives no project name: choose one with --project-name")
    profiles = options.profiles or _split_list(variables.get("COMPOSE_PROFILES", ""), ",")
    return Origin(
        name,
        directory,
        sources,
        variables,
        profiles,
        findings,
        implicit_override=paths[1] if is_implicit and len(paths) > 1 else None,
        overridden_name=default_name if default_name != name else "",
        is_named_after_folder=not (requested_name or written),
    )


def _is_true(variables: Mapping[str, str], name: str) -> bool:
    return variables.get(name, "").lower() in ("1", "t", "true", "y", "yes")


def _split_list(text: str, separator: str) -> list[str]:
    return [item.strip() for item in text.split(separator) if item.strip()]


def _absolute_paths(names: Sequence[str], cwd: Path) -> list[Path]:
    return [Path(name if name == STANDARD_INPUT else absolute(cwd, name)) for name in names]


def _project_directory(options: Options, paths: Sequence[Path], cwd: Path) -> Path:
    if options.project_directory:
        return Path(os.path.normpath(cwd / options.project_directory))
    return next((path.parent for path in paths if path.is_absolute()), cwd)


def _dotenv(directory: Path, variables: Mapping[str, str]) -> list[Path]:
    """Returns the path of the directory's `.env` in a list; empty if it is missing or disabled."""
    is_used = (directory / ".env").is_file() and not _is_true(variables, "COMPOSE_DISABLE_ENV_FILE")
    return [directory / ".env"] if is_used else []


def _add_env_files(
    paths: Sequence[Path], variables: Variables, findings: Diagnostics, read_file: ReadFile
) -> None:
    """Loads env files into `variables`. Later files override earlier ones, but not existing variables."""
    preset_names = set(variables)
    for path in paths:
        add_dotenv(read_text(path, read_file), str(path), variables, findings, preset_names)


def _default_files(start: Path) -> list[Path]:
    """The nearest Compose file in `start` or above it, and its override."""
    for directory in (start, *start.parents):
        files, overrides = (
            [directory / name for name in names if (directory / name).is_file()]
            for names in (_FILES, _OVERRIDES)
        )
        if files:
            return [files[0], *overrides[:1]]
    raise NoFiles(
        f"no configuration file provided: no compose.yaml in {start} or above it. Name one with --file"
    )


def _written_name(sources: Sequence[Source], variables: Variables) -> str:
    """Returns the project's `name` from the files; empty if they have none. Raises ComposeError."""
    written = ""
    for source in sources:
        for number, document in enumerate(parse_all(source.text, source.name)):
            name, earlier = document.content.get("name"), written
            try:
                written = substitute(name, variables) if name and isinstance(name, str) else written
            except (ValueError, RecursionError) as error:
                raise ComposeError(f"{source.name}: invalid name of the project: {error}") from None
            if number and written != earlier:
                # Another name means other volumes, and a project may have been deployed without this one.
                hint = "remove it if the project is deployed under another name, or else move it there"
                raise document.error(("name",), f"only a file's first document can name the project: {hint}")
    return _normalize_project_name(written)


def checked_name(name: str) -> str:
    """Returns the name of a project. Raises ComposeError if it is invalid."""
    if name != _normalize_project_name(name):
        raise ComposeError(
            f'invalid project name "{name}": must consist only of lowercase alphanumeric characters, '
            "hyphens, and underscores as well as start with a letter or number"
        )
    return name


def _normalize_project_name(name: str) -> str:
    return re.sub(r"[^a-z0-9_-]", "", name.lower()).lstrip("_-")
