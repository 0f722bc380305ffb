"""Encodes and decodes the reason for which an agent's session is closed."""

from __future__ import annotations

import grpc

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, from_code

ENDED = "the manager ended the session"
"""What managers say, as an error too, when nothing went wrong. Agents compare it: do not change it."""

_CODES = {code.value[0]: code for code in grpc.StatusCode}


def encode_close_reason(reason: SwarmletError) -> bytes:
    """Serializes the reason for a session's end as a ManagerMessage."""
    end = pb.SessionEnd(code=reason.code.value[0], message=reason.message)
    if isinstance(reason, NotLeader):
        end.leader_address = reason.leader_address
    return pb.ManagerMessage(end=end).SerializeToString()


def reason_of(end: pb.SessionEnd) -> SwarmletError:
    if end.HasField("leader_address"):
        return NotLeader(end.leader_address)
    return from_code(_CODES.get(end.code, grpc.StatusCode.UNKNOWN), end.message)
