"""The documentation's commands parse, its paths exist, and its site builds."""

import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest
import yaml

from swarmlet.client.errors import CliError
from tests.command_line import parsed
from tests.documentation import PAGES, ROOT, Typed, blocks, command_lines
from tests.unit.compose.up.temporary_projects import translated


@pytest.mark.integration
@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_code_blocks_have_a_language_and_their_commands_parse(page: Path) -> None:
    for block in blocks(page):
        assert block.language, f"{block}: say what it is, as tests/documentation.py has it"
        for words in command_lines(block.commands):
            try:
                parsed(words)
            except (CliError, click.ClickException) as error:
                pytest.fail(f"{block}: swarmlet {' '.join(words)}: {error}")


def test_pages_about_the_code_name_only_existing_files() -> None:
    pages = ("architecture.md", "explanation/failover.md")
    pages += tuple(f"internals/{name}.md" for name in ("changes", "raft", "dispatcher", "data"))
    text = "".join((ROOT / "docs" / page).read_text() for page in pages)
    named = set(re.findall(r"`([a-z_]+/[\w./]+)`", text))
    for line in text.splitlines():
        # A name without a directory is beside the file before it.
        directory = None
        for path in map(Path, re.findall(r"`([\w/]+\.py)`", line)):
            directory = path.parent if len(path.parts) > 1 else directory
            if directory is not None:
                named.add(str(directory / path.name))

    assert len(named) > 50
    assert [name for name in named if not any((at / name).exists() for at in (ROOT, ROOT / "swarmlet"))] == []


@pytest.mark.integration
def test_pages_that_messages_and_comments_name_exist() -> None:
    folders = ("swarmlet", "packaging", "ansible", "vagrant", "tools", "benchmarks", "tests")
    files = [
        file
        for folder in folders
        for suffix in ("py", "sh", "yml")
        for file in (ROOT / folder).rglob(f"*.{suffix}")
        if "node_modules" not in file.parts
    ]
    named = {
        (str(file.relative_to(ROOT)), page)
        for file in files
        for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", file.read_text(errors="replace"))
    }

    assert named
    assert [(file, page) for file, page in sorted(named) if not (ROOT / page).exists()] == []


def test_the_contents_link_to_every_page() -> None:
    contents = ROOT / "docs" / "contents.md"
    links = re.findall(r"\]\(([^)#]+)", contents.read_text())
    linked = {(contents.parent / link).resolve() for link in links}

    assert {page.resolve() for page in contents.parent.rglob("*.md") if page != contents} - linked == set()


@pytest.mark.integration
def test_site_is_built_without_a_warning_and_loads_no_external_resources(tmp_path: Path) -> None:
    pytest.importorskip("mkdocs", reason="not installed: mkdocs; it is in the extra `docs`")
    site = tmp_path / "site"
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(site)]
    environment = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    built = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)

    assert (built.returncode, built.stdout + built.stderr) == (0, "")
    assert "--sticky-volumes" in (site / "reference" / "swarmlet-service" / "index.html").read_text()
    loaded = re.compile(r'<(?:script|img|iframe)[^>]+src="https?:|<link[^>]+href="https?:')
    assert [page for page in site.rglob("*.html") if loaded.search(page.read_text())] == []


def test_output_comparison_ignores_ids_and_addresses() -> None:
    typed = Typed("ip neigh", "10.0.0.4 lladdr 02:42:0a:00:00:04 PERMANENT\nid 67d7079d2318... 1 of 2\n")

    assert typed.shows(
        "first\n10.0.1.17 lladdr 02:42:0a:00:01:11 PERMANENT \nid 0123456789abcdef0123 1 of 2\n"
    )
    assert not typed.shows("10.0.1.17 lladdr 02:42:0a:00:01:11 STALE\nid 0123456789abcdef0123 1 of 2\n")
    assert not typed.shows("10.0.1.17 lladdr 02:42:0a:00:01:11 PERMANENT\nid 0123456789abcdef0123 2 of 2\n")


@pytest.mark.parametrize(
    "block", [b for page in PAGES for b in blocks(page) if b.language == "yaml"], ids=str
)
def test_every_yaml_block_is_a_compose_file_that_can_be_deployed(block, tmp_path) -> None:
    """A block without services is a part of such a file: its volumes, or the commands of a backup."""
    given = yaml.safe_load(block.text)
    if "services" not in given:
        declared = given.pop("volumes", {"data": {}})
        service = {"image": "a", "volumes": [f"{name}:/{name}" for name in declared]}
        service |= {"x-swarmlet": {"backup": {"cron": "0 3 * * *", **given}}} if given else {}
        given = {"services": {"a": service}, "volumes": declared}
    files = dict.fromkeys(("nginx.conf", "site/index.html", "wp-content/index.php", "Dockerfile"), "a")
    files |= {
        ".env": "PASSWORD=a",
        "db.env": "A=b",
        "db_password.txt": "a",
        "staff.htpasswd": f"ann:$2y$05${'a' * 53}",
    }

    assert (
        translated(tmp_path, yaml.safe_dump(given), files).stack.services.keys() == given["services"].keys()
    )
