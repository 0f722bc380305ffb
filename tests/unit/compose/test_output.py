"""The output of `stack config` is an equivalent Compose file."""

from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from swarmlet.compose.output import write
from swarmlet.compose.project import Project, Source, read
from tests.unit.compose.compose_files import STACKS, VARIABLES, a_project, files_of


def read_again(text: str, *, interpolated: bool = True) -> Project:
    return read([Source("final.yml", text)], VARIABLES, Path("/"), Path.read_bytes, interpolated=interpolated)


def test_written_config_reads_back_with_the_same_content() -> None:
    for stack in STACKS:
        sources = [Source(str(path), path.read_text()) for path in files_of(stack)]
        first = read(sources, VARIABLES, stack, Path.read_bytes)

        again = read_again(write(first))

        assert again.content == first.content
        assert [text for text in again.warnings if "variable is not set" in text] == []


def test_an_escaped_dollar_stays_escaped() -> None:
    first = a_project('services: {db: {image: a, healthcheck: {test: "pg_isready -U $$PGUSER"}}}')

    text = write(first)

    assert "pg_isready -U $$PGUSER" in text
    assert read_again(text).content == first.content


def test_variables_are_written_verbatim_without_interpolation() -> None:
    text = """
services:
  db:
    image: db:$TAG
    hostname: $$a
    read_only: ${READ_ONLY}
    labels: ["a.${STAGE}=$TAG"]
    networks: ["${NETWORK:-default}"]
    ports: ["${PORT:-80}:80", 81]
    volumes: ["${DATA:-data}:/data", "/a:/b"]
    deploy: {replicas: "${N:-2}", resources: {limits: {memory: "${M:-5m}"}}}
networks: {default: {external: "${EXTERNAL:-false}"}}
volumes: {data: {}}
"""
    source = Source("stack.yml", text)
    unread = read([source, source], {}, Path("/"), Path.read_bytes, interpolated=False)

    written = write(unread, interpolated=False)

    assert "db:$TAG" in written
    assert "hostname: $$a\n" in written
    assert read_again(written).content == read([source], VARIABLES, Path("/"), Path.read_bytes).content


@pytest.mark.integration
@given(st.text(st.characters(exclude_categories=("Cs", "Cc"))))
@example("1e3")
@example("0o17")
@example("yes")
@example("1_0")
@example("${A}$")
def test_any_text_survives_writing_and_reading_back(text: str) -> None:
    first = a_project("services: {web: {image: a}}").content
    content = {"services": {"web": {**first["services"]["web"], "environment": {"A": text or "x"}}}}

    again = read_again(write(Project(content, (), Path.read_bytes, None, None)))  # type: ignore[arg-type]

    assert again.content == content
