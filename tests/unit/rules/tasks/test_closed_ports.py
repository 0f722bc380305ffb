"""The text that names a task's closed ports."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.tasks.closed_ports import describe_closed


@pytest.mark.parametrize(
    ("listening", "text"),
    [
        ([], "no port"),
        (["[::]:80", "127.0.0.1:9000", "18080"], "80, 127.0.0.1:9000, 18080"),
        (["127.0.0.1:8080"], "127.0.0.1:8080; it must listen on 0.0.0.0"),
        (["[::]:8080"], "[::]:8080; it must listen on 0.0.0.0"),
    ],
)
def test_the_message_names_the_listening_ports_and_any_wrong_listen_address(listening, text):
    closed = pb.ClosedPorts(ports=[8080], listening=listening)

    assert describe_closed(closed) == f"nothing accepts connections on port 8080 (the task listens on {text})"
