"""Compose files for tests: the ones in stacks/, and others as text.

Files that a text names come from a dictionary.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import dedent

from swarmlet.compose.convert import Stack, convert
from swarmlet.compose.project import Project, Source, read

DIRECTORY = Path("/home/me/shop")

STACKS = sorted((Path(__file__).parent / "stacks").iterdir())
"""The directories of the realistic sample stacks."""
WINDOWS = "windows.yml"
VARIABLES = {
    "FROM_SHELL": "shell",
    "READ_ONLY": "true",
    "REGISTRY": "registry.example.com",
    "STAGE": "staging",
    "TAG": "7",
}
EXTERNAL = {
    "networks": ["company-wide", "proxy"],
    "secrets": ["api_key", "api_key.2019"],
    "configs": ["company-ca", "shared"],
}
_FILES = {
    "everything": ("stack.yml", WINDOWS),
    "merged": ("stack.yml", "production.yml", "region.yml"),
}


def files_of(stack: Path) -> list[Path]:
    return [stack / name for name in _FILES.get(stack.name, ("stack.yml",))]


def a_project(*texts: str, files: Mapping[str, str] | None = None, **variables: str) -> Project:
    """Reads the texts as stack.yml, second.yml and third.yml, with `variables` as the environment."""
    found = _read(texts, files, variables)
    found.findings.check()
    return found


def _read(texts: Sequence[str], files: Mapping[str, str] | None, variables: Mapping[str, str]) -> Project:
    known = {str(DIRECTORY / name): text for name, text in (files or {}).items()}

    def read_file(path: Path) -> bytes:
        if str(path) not in known:
            raise FileNotFoundError(2, "No such file or directory")
        return known[str(path)].encode()

    names = ("stack.yml", "second.yml", "third.yml")
    sources = [Source(name, dedent(text).lstrip()) for name, text in zip(names, texts, strict=False)]
    return read(sources, variables, DIRECTORY, read_file)


def a_stack(*texts: str, files: Mapping[str, str] | None = None, **variables: str) -> Stack:
    return convert(_read(texts, files, variables), "shop")
