"""Every target by the name it has on the command line."""

from tests.fuzz.agents import AgentMessages
from tests.fuzz.control_requests import ControlRequests
from tests.fuzz.joins import JoinRequests
from tests.fuzz.local_socket import LocalSocket
from tests.fuzz.node_files import BackupFile, IdentityFile, KeysFile, NodeJson
from tests.fuzz.raft_files import JournalFile, SnapshotBytes, SnapshotOnDisk
from tests.fuzz.raft_stream import RaftStream
from tests.fuzz.target import Target
from tests.fuzz.texts import DockerJson, FlagValues, HttpHeads, Templates

TARGETS: dict[str, type[Target]] = {
    "raft-stream": RaftStream,
    "join-requests": JoinRequests,
    "control-requests": ControlRequests,
    "local-socket": LocalSocket,
    "agent-messages": AgentMessages,
    "journal": JournalFile,
    "snapshot": SnapshotBytes,
    "snapshotfile": SnapshotOnDisk,
    "backup": BackupFile,
    "identity": IdentityFile,
    "keys": KeysFile,
    "node-json": NodeJson,
    "docker-json": DockerJson,
    "templates": Templates,
    "flag-values": FlagValues,
    "http-heads": HttpHeads,
}
