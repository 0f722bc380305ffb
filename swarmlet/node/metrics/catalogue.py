"""Every metric of Swarmlet's own: its name, its meaning, and which daemons report it.

Tests check `docs/reference/metrics.md`, the dashboards and the alert rules against this table, and the table
against what a real daemon serves.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum

from swarmlet.util.histogram import Histogram


class Kind(Enum):
    GAUGE = "gauge"
    COUNTER = "counter"
    HISTOGRAM = "histogram"


class Scope(Enum):
    """Which daemons report a metric."""

    NODE = "every node"
    ENGINE = "nodes with a Docker Engine"
    KERNEL = "nodes whose kernel publishes ports"
    IPVS = "nodes that balance services with IPVS"
    ROUTER = "nodes with a router"
    MANAGER = "managers"
    LEADER = "the leader"


@dataclass(frozen=True)
class Metric:
    name: str
    """The name in queries; for a histogram without `_bucket`, `_sum` and `_count`."""
    kind: Kind
    by: Scope
    meaning: str
    labels: tuple[str, ...] = ()


def _gauge(name: str, by: Scope, meaning: str, *labels: str) -> Metric:
    return Metric(f"swarmlet_{name}", Kind.GAUGE, by, meaning, labels)


def _counter(name: str, by: Scope, meaning: str, *labels: str) -> Metric:
    return Metric(f"swarmlet_{name}_total", Kind.COUNTER, by, meaning, labels)


def _histogram(name: str, by: Scope, meaning: str, *labels: str) -> Metric:
    return Metric(f"swarmlet_{name}", Kind.HISTOGRAM, by, meaning, labels)


BUILD_INFO = _gauge("build_info", Scope.NODE, "1, with the daemon's version as a label.", "version")
CONNECTED = _gauge("agent_connected", Scope.NODE, "1 while the node has a session with the leader.")
CERTIFICATE_EXPIRY = _gauge(
    "certificate_expiry_timestamp_seconds", Scope.NODE, "When the node's certificate expires."
)
CERTIFICATE_LIFETIME = _gauge(
    "certificate_lifetime_seconds",
    Scope.NODE,
    "The certificate's lifetime; it is renewed after 10 to 20 % of it.",
)
DISK_FREE = _gauge("state_disk_free_bytes", Scope.NODE, "Free space on the disk of the state directory.")
DISK_SIZE = _gauge("state_disk_size_bytes", Scope.NODE, "Size of that disk.")
ENGINE_DISK_FREE = _gauge(
    "engine_disk_free_bytes", Scope.ENGINE, "Free space on the disk of the node's engine."
)
ENGINE_DISK_SIZE = _gauge("engine_disk_size_bytes", Scope.ENGINE, "Size of the engine's disk.")
IMAGES_REMOVED = _counter(
    "images_removed", Scope.ENGINE, "Images removed to free space on the engine's disk."
)

NETWORK_SYNC = _histogram(
    "network_sync_seconds", Scope.NODE, "Time to apply or check the swarm's networks in the kernel."
)
NETWORK_REPAIRS = _counter(
    "network_repairs",
    Scope.NODE,
    "Repairs of the swarm's networks in the kernel after something else changed them.",
    "kind",
)
DNS_QUERIES = _counter("dns_queries", Scope.NODE, "DNS queries from containers, by outcome.", "outcome")

_OF_TASK = ("service", "task", "task_id")
TASK_CPU = _counter("task_cpu_seconds", Scope.NODE, "CPU time used by the task.", *_OF_TASK)
TASK_MEMORY = _gauge("task_memory_bytes", Scope.NODE, "Memory used by the task, without caches.", *_OF_TASK)
TASK_MEMORY_LIMIT = _gauge(
    "task_memory_limit_bytes", Scope.NODE, "The task's memory limit, or the node's memory.", *_OF_TASK
)
TASK_RECEIVED = _counter(
    "task_network_receive_bytes",
    Scope.NODE,
    "Bytes received by the task's container; 0 for processes.",
    *_OF_TASK,
)
TASK_SENT = _counter(
    "task_network_transmit_bytes",
    Scope.NODE,
    "Bytes sent by the task's container; 0 for processes.",
    *_OF_TASK,
)

ROUTE_REQUESTS = _counter(
    "route_requests",
    Scope.ROUTER,
    "Requests to a route through this node's router, by status code.",
    "service",
    "route",
    "code",
)
ROUTE_ERRORS = _counter(
    "route_errors",
    Scope.ROUTER,
    "Those with a status from 500 on, from tasks or the router.",
    "service",
    "route",
)
ROUTE_RESPONSE = _histogram(
    "route_response_seconds",
    Scope.ROUTER,
    "Time until the response was sent, without WebSockets and event streams.",
    "service",
    "route",
)

_OF_PORT = ("service", "port")
PORT_CONNECTIONS = _counter(
    "published_port_connections", Scope.KERNEL, "Connections to a published port of this node.", *_OF_PORT
)
PORT_RECEIVED = _counter(
    "published_port_receive_bytes",
    Scope.KERNEL,
    "Bytes from clients to the port, including IP headers.",
    *_OF_PORT,
)
PORT_SENT = _counter(
    "published_port_transmit_bytes", Scope.KERNEL, "Bytes from the port to clients.", *_OF_PORT
)
PORT_PACKETS_RECEIVED = _counter(
    "published_port_receive_packets", Scope.KERNEL, "Packets from clients to the port.", *_OF_PORT
)
PORT_PACKETS_SENT = _counter(
    "published_port_transmit_packets", Scope.KERNEL, "Packets from the port to clients.", *_OF_PORT
)
AT_PORT = (PORT_CONNECTIONS, PORT_PACKETS_RECEIVED, PORT_RECEIVED, PORT_PACKETS_SENT, PORT_SENT)
"""In the order of `network.traffic.Traffic`."""

_OF_ADDRESS = ("service", "network")
ADDRESS_CONNECTIONS = _counter(
    "virtual_ip_connections",
    Scope.IPVS,
    "Connections from this node's containers to the service's virtual IP.",
    *_OF_ADDRESS,
)
ADDRESS_RECEIVED = _counter(
    "virtual_ip_receive_bytes",
    Scope.IPVS,
    "Bytes from them to the virtual IP, including IP headers.",
    *_OF_ADDRESS,
)
ADDRESS_SENT = _counter(
    "virtual_ip_transmit_bytes", Scope.IPVS, "Bytes from the virtual IP to them.", *_OF_ADDRESS
)
ADDRESS_PACKETS_RECEIVED = _counter(
    "virtual_ip_receive_packets", Scope.IPVS, "Packets from them to the virtual IP.", *_OF_ADDRESS
)
ADDRESS_PACKETS_SENT = _counter(
    "virtual_ip_transmit_packets", Scope.IPVS, "Packets from the virtual IP to them.", *_OF_ADDRESS
)
AT_ADDRESS = (
    ADDRESS_CONNECTIONS,
    ADDRESS_PACKETS_RECEIVED,
    ADDRESS_RECEIVED,
    ADDRESS_PACKETS_SENT,
    ADDRESS_SENT,
)
"""In the same order."""

RAFT_TERM = _gauge("raft_term", Scope.MANAGER, "The current Raft term; it grows with every election.")
RAFT_LEADS = _gauge("raft_is_leader", Scope.MANAGER, "1 if this manager is the leader.")
RAFT_KNOWS_LEADER = _gauge("raft_has_leader", Scope.MANAGER, "1 if this manager knows a leader.")
RAFT_MEMBERS = _gauge("raft_members", Scope.MANAGER, "Number of managers with a vote.")
RAFT_APPLIED = _gauge("raft_applied_index", Scope.MANAGER, "Last log entry applied on this manager.")
RAFT_LOG_ENTRIES = _gauge(
    "raft_log_entries", Scope.MANAGER, "Log entries since the last snapshot, and some before it."
)
RAFT_LOG_BYTES = _gauge("raft_log_bytes", Scope.MANAGER, "Size of the log on disk.")
RAFT_COMMIT = _histogram(
    "raft_commit_seconds",
    Scope.MANAGER,
    "Time from a write's proposal on this manager until it is applied there.",
)
RAFT_SYNC = _histogram("raft_fsync_seconds", Scope.MANAGER, "Time to sync log entries to disk.")
STORE_OBJECTS = _gauge("store_objects", Scope.MANAGER, "Objects in the swarm's state, by kind.", "kind")
STORE_TRANSACTIONS = _counter("store_transactions", Scope.MANAGER, "Transactions committed by this manager.")
STORE_CONFLICTS = _counter(
    "store_conflicts", Scope.MANAGER, "Transactions repeated because another one came first."
)

CONTROLLER_QUEUE = _gauge(
    "controller_queue_keys", Scope.LEADER, "Objects waiting for the controller.", "controller"
)
CONTROLLER_PLAN = _histogram(
    "controller_plan_seconds", Scope.LEADER, "Time to plan one object.", "controller"
)
CONTROLLER_REQUEUES = _counter(
    "controller_requeues",
    Scope.LEADER,
    "Plans that failed or were not committed, and are repeated.",
    "controller",
)
SCHEDULER_LATENCY = _histogram(
    "scheduler_latency_seconds", Scope.LEADER, "Time a task waits for a node once it could have one."
)
TASKS_PENDING = _gauge("scheduler_pending_tasks", Scope.LEADER, "Tasks without a node, by reason.", "reason")
TASK_START = _histogram(
    "task_start_seconds", Scope.LEADER, "Time from a task's creation until it is running."
)
SESSIONS = _gauge("dispatcher_sessions", Scope.LEADER, "Connected agents.")
SLOW_NODES = _gauge(
    "dispatcher_slow_nodes",
    Scope.LEADER,
    "Nodes that do not apply changes of networks and published ports; tasks stop without waiting for them.",
)
HEARTBEAT_DELAY = _histogram("dispatcher_heartbeat_delay_seconds", Scope.LEADER, "Delay of heartbeats.")
STATUS_BATCH = _histogram("dispatcher_status_batch_tasks", Scope.LEADER, "Task states stored in one batch.")
NODE_UP = _gauge(
    "node_up", Scope.LEADER, "1 if the leader receives the node's heartbeats.", "node_id", "hostname"
)
TASKS = _gauge("tasks", Scope.LEADER, "Tasks by state, including ended ones.", "state")
SERVICE_DESIRED = _gauge(
    "service_tasks_desired", Scope.LEADER, "Tasks that the service should have.", "service"
)
SERVICE_RUNNING = _gauge("service_tasks_running", Scope.LEADER, "Running tasks of the service.", "service")
SERVICE_FAILURES = _counter(
    "service_task_failures",
    Scope.LEADER,
    "Tasks that failed or were rejected by their node.",
    "service",
)
ROUTE_CERTIFICATE_STATE = _gauge(
    "route_certificate_state",
    Scope.LEADER,
    "1 for each certificate that routes use, with its state: pending, failed, valid, expiring or expired.",
    "name",
    "state",
)
ROUTE_CERTIFICATE_EXPIRY = _gauge(
    "route_certificate_expiry_timestamp_seconds", Scope.LEADER, "When that certificate expires.", "name"
)
ROUTE_CERTIFICATE_FAILING = _gauge(
    "route_certificate_failing", Scope.LEADER, "1 while it cannot be issued or renewed.", "name"
)
BACKUP_FAILING = _gauge(
    "backup_failing",
    Scope.LEADER,
    "1 while the last run of a backup job has failed. Its kind is service, state, prune or check.",
    "kind",
    "service",
)
BACKUP_OVERDUE = _gauge(
    "backup_overdue", Scope.LEADER, "1 if it has not succeeded an hour after it was due.", "kind", "service"
)
BACKUP_SUCCESS = _gauge(
    "backup_last_success_timestamp_seconds",
    Scope.LEADER,
    "When its last successful run began.",
    "kind",
    "service",
)
SERVICE_UPDATE = _gauge(
    "service_update_state",
    Scope.LEADER,
    "1 for each updated service, with the state of the update as a label.",
    "service",
    "state",
)


def all_metrics() -> Iterator[Metric]:
    return (value for value in globals().values() if isinstance(value, Metric))


@dataclass
class Samples:
    """The values of one scrape."""

    values: dict[Metric, dict[tuple[str, ...], float | Histogram]] = field(default_factory=dict)

    def add(self, metric: Metric, value: float | Histogram, *labels: str) -> None:
        """Adds a value. `labels` are the labels' values, in the metric's order."""
        assert len(labels) == len(metric.labels), metric.name
        self.values.setdefault(metric, {})[labels] = value
