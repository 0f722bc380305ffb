"""What the site has beside docs/: pages of the command line, and of documents that live elsewhere.

mkdocs.yml names it. The command line's pages are made of its own definitions whenever the
site is built, so that there is nothing to keep up to date.
"""

import posixpath
import re
from collections.abc import Iterator

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from swarmlet.cli.commandtree import CommandInfo, command_infos

ELSEWHERE = {
    "index.md": "README.md",
    "how-to/ansible.md": "ansible/README.md",
    "contributing.md": "CONTRIBUTING.md",
    "changelog.md": "CHANGELOG.md",
    "explanation/security.md": "SECURITY.md",
    "tutorial/vagrant.md": "vagrant/README.md",
}
"""Page -> where its text is in the repository."""


def on_config(config: MkDocsConfig) -> MkDocsConfig:
    assert config.nav is not None
    reference = next(section["Reference"] for section in config.nav if "Reference" in section)
    reference.append({"Command line": [{path: _file(path)} for path in _by_page()]})
    return config


def on_files(files: Files, config: MkDocsConfig) -> Files:
    root = posixpath.dirname(config.config_file_path)
    for page, source in ELSEWHERE.items():
        files.append(File.generated(config, page, abs_src_path=posixpath.join(root, source)))
    for path, commands in _by_page().items():
        text = "\n".join(line for command in commands for line in _lines(command))
        files.append(File.generated(config, _file(path), content=text))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Links lead where they lead in the repository."""
    source = ELSEWHERE.get(page.file.src_uri, f"docs/{page.file.src_uri}")
    pages = {where: name for name, where in ELSEWHERE.items()}

    def lead(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), link[1]))
        on_site = pages.get(target, target.removeprefix("docs/"))
        return f"]({posixpath.relpath(on_site, posixpath.dirname(page.file.src_uri) or '.')}{link[2] or ''})"

    return re.sub(r"\]\(([^)#:]+)(#[^)]*)?\)", lead, markdown)


def _by_page() -> dict[str, list[CommandInfo]]:
    """The program, and every noun with what is below it."""
    pages: dict[str, list[CommandInfo]] = {}
    for command in command_infos():
        pages.setdefault(" ".join(command.path.split()[:2]), []).append(command)
    return pages


def _file(path: str) -> str:
    return f"reference/{path.replace(' ', '-')}.md"


def _lines(command: CommandInfo) -> Iterator[str]:
    yield f"{'#' * min(command.path.count(' '), 2) or '#'} {command.path}\n"
    yield f"{_text(command.summary)}\n"
    yield f"```text\n{command.path} {command.usage}".rstrip() + "\n```\n"
    if command.details:
        yield f"{_text(command.details)}\n"
    if command.flags:
        yield "| flag | |\n|---|---|"
        for flag in command.flags:
            names = ", ".join(f"`{name}`" for name in flag.names)
            yield f"| {names}{f' *{_text(flag.value)}*' if flag.value else ''} | {_text(flag.help)} |"
        yield ""
    if command.example:
        yield f"```sh\n{command.example}\n```\n"


def _text(text: str) -> str:
    """As it is to be read: nothing of it is markup."""
    return re.sub(r"([\\`*_{}\[\]|])", r"\\\1", text.replace("<", "&lt;"))
