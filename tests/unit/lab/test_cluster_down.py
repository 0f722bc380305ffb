"""`lab down` and what a lab has outside its directory: the tasks' secrets, and the packet filter's rules."""

import os
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.lab import cluster, layout
from swarmlet.runtime import tmpfs_owner
from swarmlet.runtime.base import TaskResources
from swarmlet.runtime.task_files import TaskFiles
from tests.builders import a_secret, an_id
from tests.unit.runtime.builders import make_task


def _lab_with_secret(tmp_path: Path, first_id: str, node_id: str) -> tuple[layout.Layout, Path]:
    """A lab whose one node had another id at first, and a secret of its task."""
    lab = layout.plan(tmp_path / "lab", managers=1, workers=0, runtime="process")
    lab.directory.mkdir()
    lab.nodes[0].node_id = first_id
    lab.save()
    secret, task = a_secret(), make_task()
    reference = pb.SecretReference(secret_id=secret.id, secret_name="key", file=pb.FileTarget(name="key"))
    task.spec.container_spec.secrets.append(reference)
    (file,) = TaskFiles(node_id).create(task, TaskResources({secret.id: secret}))
    assert file.path.exists()
    return lab, file.path


def test_secrets_of_tasks_that_died_with_the_lab_are_gone(tmp_path: Path) -> None:
    node_id = an_id("node")
    lab, secret = _lab_with_secret(tmp_path, node_id, node_id)

    cluster.down(lab.directory)

    assert not secret.parent.parent.exists()


def test_secrets_of_a_node_that_left_its_first_swarm_are_gone_with_the_lab(tmp_path: Path) -> None:
    node_id = an_id("node")
    lab, secret = _lab_with_secret(tmp_path, an_id("first"), node_id)
    lab.nodes[0].directory.mkdir()
    tmpfs_owner.keep_only(node_id, lab.nodes[0].state_dir)

    cluster.down(lab.directory)

    assert not secret.parent.parent.exists()


def test_secrets_are_removed_with_a_lab_whose_layout_file_is_missing(tmp_path: Path) -> None:
    node_id = an_id("node")
    lab, secret = _lab_with_secret(tmp_path, node_id, node_id)
    lab.nodes[0].directory.mkdir()
    lab.nodes[0].log.touch()
    tmpfs_owner.keep_only(node_id, lab.nodes[0].state_dir)
    (lab.directory / "lab.json").unlink()

    cluster.down(lab.directory)

    assert not secret.parent.parent.exists()


def test_root_removes_a_lab_in_a_container_that_may_not_use_the_packet_filter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node_id = an_id("node")
    lab, _ = _lab_with_secret(tmp_path, node_id, node_id)
    nft = tmp_path / "nft"
    nft.write_text("#!/bin/sh\necho 'Operation not permitted' >&2; exit 1\n")
    nft.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(os, "geteuid", lambda: 0)

    cluster.down(lab.directory)

    assert not lab.directory.exists()
