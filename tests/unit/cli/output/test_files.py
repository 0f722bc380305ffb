"""Archives and backups go to standard output, a device or a file; links stay links."""

import sys

import pytest

from swarmlet.cli.output.files import check_output, output_file
from swarmlet.client.errors import CliError


def write(path, content, *, overwrite=False):
    check_output(str(path), overwrite=overwrite)
    with output_file(str(path), overwrite=overwrite) as file:
        file.write(content)


def test_an_output_file_is_private_to_its_owner_and_overwritten_only_on_request(tmp_path):
    path = tmp_path / "backup"
    write(path, b"older")

    with pytest.raises(CliError, match="--force"):
        write(path, b"refused")
    assert path.read_bytes() == b"older"
    write(path, b"newer", overwrite=True)

    assert path.read_bytes() == b"newer"
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [path]


def test_a_file_created_concurrently_is_not_overwritten(tmp_path):
    path = tmp_path / "backup"

    with pytest.raises(CliError, match="exists already"), output_file(str(path), overwrite=False):
        path.write_bytes(b"other")

    assert path.read_bytes() == b"other"
    assert list(tmp_path.iterdir()) == [path]


def test_a_link_to_a_file_stays_a_link(tmp_path):
    (tmp_path / "latest").symlink_to("monday")

    write(tmp_path / "latest", b"content")

    assert (tmp_path / "latest").is_symlink() and (tmp_path / "monday").read_bytes() == b"content"


@pytest.mark.parametrize("name", ["-", "stdout"])
def test_standard_output_is_written_to_even_if_it_is_a_file(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    with (tmp_path / "redirected").open("w") as redirected:
        (tmp_path / "stdout").symlink_to(f"/dev/fd/{redirected.fileno()}")
        monkeypatch.setattr(sys, "stdout", redirected)

        write(name, b"content")

    assert (tmp_path / "redirected").read_bytes() == b"content"
    assert (tmp_path / "stdout").is_symlink() and not (tmp_path / "-").exists()
