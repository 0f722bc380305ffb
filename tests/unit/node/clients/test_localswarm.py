"""Who may open the local socket, and what it says of errors."""

import errno
import grp
import os
import stat
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.node.clients.localswarm import serve_socket

_NOBODY: Any = Mock()


@pytest.mark.parametrize(("group", "mode"), [("", 0o600), (grp.getgrgid(os.getgid()).gr_name, 0o660)])
async def test_the_socket_is_accessible_to_its_owner_and_the_configured_group(
    group: str, mode: int, tmp_path: Path
) -> None:
    path = tmp_path / "socket"
    server = await serve_socket(path, _NOBODY, _NOBODY, _NOBODY, group=group)
    try:
        found = path.stat()
    finally:
        await server.stop()

    assert (stat.S_IMODE(found.st_mode), found.st_gid) == (mode, os.getgid())


async def test_the_error_for_an_unknown_socket_group_names_the_group(tmp_path: Path) -> None:
    with pytest.raises(FailedPrecondition, match="there is no group nobody-has-this"):
        await serve_socket(tmp_path / "socket", _NOBODY, _NOBODY, _NOBODY, group="nobody-has-this")


async def test_a_regular_file_at_the_socket_path_is_refused_and_not_deleted(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    notes.write_text("mine")

    with pytest.raises(FailedPrecondition, match=r"notes is not a socket; choose another .* with --socket"):
        await serve_socket(notes, _NOBODY, _NOBODY, _NOBODY)

    assert notes.read_text() == "mine"


@pytest.mark.parametrize(
    ("file", "told_file"), [(None, "/var/lib/swarmlet"), ("/var/lib/swarmlet/raft", "/var/lib/swarmlet/raft")]
)
async def test_the_error_for_a_full_disk_names_the_cause(
    file: str | None, told_file: str, tmp_path: Path
) -> None:
    async def init(_: pb.SwarmInitRequest, author: pb.Author) -> pb.SwarmInitResponse:
        # As `write` raises it, which knows no names.
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), file)

    node: Any = Mock(init=init, state_dir=Path("/var/lib/swarmlet"))
    server = await serve_socket(tmp_path / "socket", node, _NOBODY, _NOBODY)
    try:
        async with NodeClient(tmp_path / "socket") as client:
            with pytest.raises(SwarmletError) as refused:
                await result_or_raise(client.local.Init(pb.SwarmInitRequest(), timeout=10))
    finally:
        await server.stop()

    assert refused.value.message == f"No space left on device: {told_file}"
