"""What the error of a failed pull says."""

import json

import pytest

from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.images.pulls import Images
from tests.mockengine import mock_engine

UNREADABLE = (
    "failed to register layer: ApplyLayer exit status 1 stdout:  stderr: archive/tar: invalid tar header"
)


@pytest.mark.parametrize(
    ("api_version", "reason", "names_zstd"),
    [((1, 41), UNREADABLE, True), ((1, 42), UNREADABLE, False), ((1, 41), "manifest unknown", False)],
)
async def test_zstd_is_named_only_if_an_old_engine_cannot_unpack_a_layer(
    tmp_path, api_version, reason, names_zstd
):
    with mock_engine(tmp_path / "d.sock") as mock:
        mock.newest = api_version
        mock.answers["POST /images/create"] = lambda request: request.stream(
            json.dumps({"error": reason}).encode()
        )
        engine = Engine(mock.url, labels={})

        with pytest.raises(TaskRejected, match=f"^No such image: .*{reason}") as rejection:
            await Images(engine).provide("registry.invalid/app:1", b"", lambda _: None)
        await engine.close()

    assert ("zstd layers, and they need Engine 23" in str(rejection.value)) is names_zstd
