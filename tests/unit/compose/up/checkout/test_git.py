"""Another computer's git index is read with its own hash algorithm, whatever the local default is."""

import subprocess

import pytest

from swarmlet.compose.up.checkout.git import blob_ids, parse_index


@pytest.mark.parametrize("default", ["sha1", "sha256"])
@pytest.mark.parametrize("theirs", ["sha1", "sha256"])
def test_a_git_index_is_parsed_with_its_own_hash_algorithm(tmp_path, monkeypatch, theirs, default):
    for name in ("a.conf", "b.conf"):
        (tmp_path / name).write_text(name)
    subprocess.run(["git", "init", "--quiet", f"--object-format={theirs}"], cwd=tmp_path, check=True)
    subprocess.run(["git", "add", "."], cwd=tmp_path, check=True)
    monkeypatch.setenv("GIT_DEFAULT_HASH", default)

    entries = parse_index((tmp_path / ".git/index").read_bytes())

    assert entries.keys() == {"a.conf", "b.conf"}
    assert all(blob in blob_ids(name.encode()) for name, (_, blob) in entries.items())
