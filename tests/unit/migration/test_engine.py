"""Requests to the engine of another host."""

from unittest.mock import Mock

import pytest

from swarmlet.client.errors import CliError
from swarmlet.migration.engine import Engine, EngineError


def answering(output):
    engine = Engine(Mock())
    engine._run = Mock(return_value=output)
    return engine


def test_a_chunked_response_is_read_after_what_the_shell_prints():
    engine = answering(
        b"Welcome!\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n[1]\r\n0\r\n\r\n"
    )

    assert engine.request("POST", "/swarm", {"a": 1}) == [1]
    _, request = engine._run.call_args.args
    assert request.startswith(b"POST /swarm HTTP/1.1\r\n") and request.endswith(b'\r\n\r\n{"a": 1}')
    assert b"Connection: close" in request, "the command ends only with the connection"


@pytest.mark.parametrize(
    ("output", "error", "text"),
    [
        (b'HTTP/1.1 404 Not Found\r\n\r\n{"message": "no such node"}', EngineError, "no such node"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n[1]", CliError, "no valid response"),
        (b"sh: docker: not found\n", CliError, "no valid response"),
    ],
)
def test_an_error_or_a_broken_response_is_raised(output, error, text):
    with pytest.raises(error, match=text):
        answering(output).get("/nodes/x")
