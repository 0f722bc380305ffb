"""What the user has set up, and which rows each volume and each backup must therefore have."""

from dataclasses import dataclass, field
from datetime import datetime

type Rows = dict[str, bytes]
"""The rows of some volumes, by the volume's name."""

LAYOUTS = {
    "one volume": [["data"]],
    "two volumes": [["data", "log"]],
    "uploads": [["data", "uploads"]],
    "reader": [["data"]],
    "replicas": [["data-1"], ["data-2"]],
}
"""The volumes to which each replica of the service "db" writes."""
READ_VOLUMES = {"uploads": "uploads", "reader": "data"}
"""The layouts with a service "proxy", and the volume that it reads and backs up."""
NOT_DUMPED = "uploads"


@dataclass(eq=False)
class Backup:
    id: str
    time: datetime
    service: str
    is_dump: bool
    rows: Rows

    @property
    def series(self) -> tuple[object, ...]:
        return self.service, self.is_dump, *self.rows


@dataclass
class Model:
    layout: str = ""
    choices: set[str] = field(default_factory=set)
    methods: dict[str, str] = field(default_factory=dict)
    """For each service, "live", "stop", "dump" or "off"."""
    kept_count: int = 3
    rows: Rows = field(default_factory=dict)
    unused_rows: Rows = field(default_factory=dict)
    """Those of the volumes that no service mounts any more."""
    backups: list[Backup] = field(default_factory=list)
    """Those in the repository, oldest first."""
    requested: list[Backup] = field(default_factory=list)
    """Those that the user has asked for. What a failing retry saves once more is not among them."""
    owed: set[tuple[str, str]] = field(default_factory=set)
    """The services and volumes whose requested backups are still to be made."""
    workers: list[str] = field(default_factory=lambda: ["w0", "w1"])
    unlabelled: set[str] = field(default_factory=set)
    paused: str = ""
    lost: str = ""
    unreachable: set[str] = field(default_factory=set)
    """The volumes on the lost node."""
    has_rival: bool = False

    @property
    def replicas(self) -> dict[str, list[str]]:
        """The volumes of each replica, by its name."""
        replicas = {f"db.{slot}": volumes for slot, volumes in enumerate(LAYOUTS[self.layout], 1)}
        return replicas | ({"proxy.1": [READ_VOLUMES[self.layout]]} if "proxy" in self.methods else {})

    @property
    def reachable(self) -> list[str]:
        return [volume for volume in self.rows if volume not in self.unreachable]

    @property
    def are_nodes_active(self) -> bool:
        return not (self.paused or self.lost)

    def saved_by(self, service: str) -> list[str]:
        """Returns the volumes whose rows the service's next backup must have."""
        method = self.methods.get(service, "off")
        if method == "off":
            return []
        if method == "dump":
            return [volume for volume in self.replicas["db.1"] if volume != NOT_DUMPED]
        return list(self.rows) if service == "db" else self.replicas["proxy.1"]

    def backups_of(self, volume: str) -> list[Backup]:
        return [backup for backup in self.backups if volume in backup.rows]

    def can_load(self, backup: Backup) -> bool:
        return not backup.is_dump or self.methods["db"] == "dump"

    def may_refuse(self, node: str) -> bool:
        """Whether something may keep the replicas from starting on that node; "" is their present one."""
        is_excluded = "constraint" in self.choices and node in self.unlabelled
        may_be_full = "reserves" in self.choices and (self.has_rival or self.layout == "replicas")
        return bool(self.paused or (node and (node == self.lost or is_excluded or may_be_full)))

    def add(self, backups: list[Backup]) -> None:
        """Records the backups of one act."""
        self.backups += backups
        requested = set(self.requested)
        for backup in backups:
            saved = {(backup.service, volume) for volume in backup.rows}
            if saved & self.owed:
                requested.add(backup)
            self.owed -= saved
        # The retry that succeeds must have the newest rows of all volumes, so it is a backup of its own.
        unfinished = {service for service, volume in self.owed if volume in self.saved_by(service)}
        last = {backup.series: backup for backup in backups if backup.service not in unfinished}
        requested.update(last.values())
        self.requested = sorted(requested, key=lambda backup: backup.time)

    def must_keep(self, backup: Backup) -> bool:
        return (
            backup in [other for other in self.requested if other.series == backup.series][-self.kept_count :]
        )
