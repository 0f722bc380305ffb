"""Limits and metadata keys that gRPC clients and servers share."""

LEADER_TRAILER = "swarmlet-leader"
"""On a refusal by a manager that does not lead: the leader's host:port, empty while there is none."""

STALE_METADATA = "swarmlet-stale"
"""On a read that a manager may answer from its own state at once, however old that is."""

AUTHOR_METADATA = "swarmlet-author-bin"
"""On a change that a manager forwards: the encoded `Author`. Ignored on the local socket."""

MAJORITY_LOST_TRAILER = "swarmlet-majority-lost"
"""On an error of a manager that cannot reach enough others for there to be a leader."""

KIND_TRAILER = "swarmlet-error-kind"
"""On an error that callers must tell from others with its code: its `SwarmletError.kind`."""
TASKS_STOPPING = "tasks-stopping"
"""The kind of the refusal to remove a network that only stopping tasks still use."""

DESCRIPTION_BYTES_MAX = 512 << 10
"""Managers of every release refuse a node whose description is larger."""
MESSAGE_BYTES_MAX = 64 * 1024 * 1024
MESSAGE_OPTIONS = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
)
"""For every server and channel: a list of 10,000 tasks is larger than gRPC's own limit of 4 MiB."""

LEAVE_TIMEOUT_SECONDS = 24 * 3600.0
"""A node that leaves gives its tasks their grace periods, and itself limits its wait for the engine."""
TRANSFER_CHUNK_BYTES = 960 << 10
"""The data in one message of a volume or an image. With its envelope it fits a buffer of 1 MiB."""

TOO_OLD = (
    "the daemon that has to answer runs an older version of Swarmlet, which cannot do this: upgrade it first"
)
"""What gRPC's UNIMPLEMENTED means between our own programs."""

UNLOCK_KEY_NOT_STORED = (
    "This manager has not stored the last change of the unlock key, perhaps because its disk is full. Until "
    "it has, it needs the previous unlock key after a restart, if there was one."
)
"""Commands recognise this warning by its text."""

SCHEDULES_PAUSED = (
    'This swarm was restored, and its schedules are paused until "swarmlet swarm resume": no backups, '
    "scheduled jobs, updates of followed images, certificate orders or notifications."
)
WAITS_FOR_RESTORE = 'waits until "swarmlet swarm restore" has finished; run it again if it was interrupted'

TICK_NS = 100_000_000
"""The unit of `RaftConfig.election_tick`."""
ELECTION_TICKS = 10
"""The default, and the least that has an effect."""
ELECTION_TICKS_MAX = 100
ALREADY_IN_SWARM = (
    'This node is already part of a swarm. Use "swarmlet swarm leave" '
    "to leave this swarm and join another one."
)
"""Docker's words. `node add` recognizes them, also from daemons of other releases."""
