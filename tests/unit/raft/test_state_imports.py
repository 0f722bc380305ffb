"""What importing PySyncObj does to the rest of the process: nothing."""

import socket

import swarmlet.raft.core  # noqa: F401 - for what it does


def test_inet_ntop_still_works_after_importing_pysyncobj() -> None:
    assert socket.inet_ntop(socket.AF_INET, b"\x7f\x00\x00\x01") == "127.0.0.1"
    assert socket.inet_ntop(socket.AF_INET6, b"\x00" * 15 + b"\x01") == "::1"
