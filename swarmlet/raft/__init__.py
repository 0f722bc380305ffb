"""Consensus between managers: Raft on PySyncObj's state, with a protocol and a durable log of our own.

A replicated log of opaque byte strings. Nothing outside imports pysyncobj; nothing in here knows what the
bytes mean. `consensus` is the interface for other packages.
"""

import socket

_inet_ntop = socket.inet_ntop

import pysyncobj.tcp_connection  # noqa: E402, F401 - PySyncObj's socket shim comes with it

# Meant for Windows, it replaces inet_ntop everywhere; netlink, for one, needs the real one.
socket.inet_ntop = _inet_ntop
