"""What a user can see of the swarm at one moment, and the record of one act."""

from collections import Counter
from dataclasses import dataclass, field

from swarmlet.api import pb
from tests.sim.harness.checks.task_facts import meets
from tests.sim.harness.histories.containers import Container
from tests.sim.harness.histories.exemptions import Exempt
from tests.sim.harness.histories.settings import MIGRATION, SEED, Settings, is_good


@dataclass(frozen=True)
class Service:
    """What `service inspect` shows, and what the engines have really run."""

    settings: Settings
    state: str
    """`UpdateStatus.State`, or "none"."""
    revision: int
    restarts: int
    """`ForceUpdate`, which `service restart` raises."""
    containers: list[Container]
    """All that have started so far, oldest first, without the steps of `pre_start`."""
    steps: list[Container]
    running: list[Container]
    job_iteration: int
    failed_slots: set[int | str]
    """Those for which `service ps` shows a failed or rejected task, in a job's present run."""
    idle_seconds: float
    """For how long `service ps` has shown no change, and no task that is about to start, stop or complete."""

    @property
    def serving(self) -> list[Container]:
        return [container for container in self.running if is_good(container.image)]

    @property
    def release(self) -> object:
        """What its tasks run. A restart is a release too."""
        return self.settings.release, self.restarts

    @property
    def is_stopped(self) -> bool:
        """Whether it has 0 replicas, and gets updates, which a job does not."""
        return not (self.settings.replicas or self.settings.has("global", "job", "global_job", "cron"))

    @property
    def is_settled(self) -> bool:
        return self.state in ("none", "completed", "rollback_completed")

    @property
    def is_paused(self) -> bool:
        return self.state in ("paused", "rollback_paused")

    @property
    def is_rolling(self) -> bool:
        return self.state in ("updating", "rollback_started")

    @property
    def has_completed(self) -> bool:
        """Whether a container of the present image has done its work."""
        return any(run.has_completed and run.image == self.settings.image for run in self.containers)

    def finished_slots(self, time: float) -> set[int | str]:
        """Returns the slots whose last container has ended by then, and is not to be restarted."""
        by_end = sorted(self.containers, key=lambda container: container.ended_at)
        last = {container.slot: container for container in by_end}
        return {
            slot
            for slot, container in last.items()
            if container.ended_at <= time and not container.was_stopped
            if self.settings.has("no_restart")
            or (self.settings.has("on_failure") and container.has_completed)
        }


@dataclass(frozen=True)
class Snapshot:
    time: float
    services: dict[str, Service]
    """By their names in the Compose file."""
    nodes: dict[str, pb.Node]
    lost: frozenset[str]
    """The nodes without power."""
    is_port_blocked: bool
    """Whether a program on a running host has the port that services publish."""
    has_rival: bool
    """Whether somebody else's service publishes that port."""

    def allows(self, node: str, settings: Settings) -> bool:
        """Whether a container may stay on this node."""
        is_drained = self.nodes[node].spec.availability == pb.NODE_AVAILABILITY_DRAIN
        return not is_drained and meets(self.nodes[node], settings.constraints)

    def is_paused(self, node: str) -> bool:
        return self.nodes[node].spec.availability == pb.NODE_AVAILABILITY_PAUSE

    def eligible(self, settings: Settings) -> set[str]:
        """Returns the nodes that can take a new container."""
        active = {
            name for name, node in self.nodes.items() if node.spec.availability == pb.NODE_AVAILABILITY_ACTIVE
        }
        return {name for name in active - self.lost if self.allows(name, settings)}

    def placeable(self, settings: Settings) -> int:
        """Returns how many replicas a new service with these settings would get."""
        nodes = len(self.eligible(settings))
        if settings.is_global or not nodes:
            return nodes
        return min(nodes, settings.replicas) if settings.has("one_per_node") else settings.replicas

    def has_room(self, settings: Settings) -> bool:
        return self.placeable(settings) >= (1 if settings.is_global else settings.replicas)


@dataclass
class Record:
    """One act: what the user meant, and what came of it."""

    before: Snapshot
    at_exit: Snapshot
    after: Snapshot
    good: dict[str, Settings]
    settled: dict[str, Settings]
    kept: dict[str, set[tuple[str, object]]]
    """Like `good` and `settled`, that of each `past.ServicePast` before the act."""
    kind: str = ""
    """The kind of command: "deploy", "update", "scale", "restart", "promote", "rotate", "remove",
    "rollback", "rollback_to" or "rollback_stack". Empty for what happens to nodes and containers."""
    aims: dict[str, list[Settings]] = field(default_factory=dict)
    """The command's services, each with the settings that it may end with; none if it is to go."""
    needs: dict[str, set[str]] = field(default_factory=dict)
    """All dependencies of each service: in the files of a deployment, or else as deployed."""
    undone: set[str] = field(default_factory=set)
    """The services of the deployments that a project's rollback undoes, also those that it leaves out."""
    steps: int = 0
    """How many deployments a project's rollback undoes."""
    may_be_refused: bool = True
    """False for a rollback if none of the manual's reasons for a refusal can apply."""
    is_partial: bool = False
    """Whether a deployment names only some services of its files."""
    host: str = ""
    """The node on which the command has run."""
    wait_began_at: float = 0.0
    """When the `service wait` or `stack wait` after a detached command began; 0 without one."""
    status: int = 0
    overtaken_status: int | None = None
    """That of a command which was waiting for the release that this act has replaced."""
    is_detached: bool = False
    mode: str = ""
    """"wait": the command detaches, and a wait gives the status. "undo": it has --rollback-on-failure."""
    origins: dict[str, list[Settings]] = field(default_factory=dict)
    """Where a deployment with that flag takes each service if it fails."""
    accepts_pause: bool = False
    """Whether the command asks for no new containers, so that an earlier failure is not its own."""
    has_outage: bool = False
    is_disturbed: bool = False
    """Whether something else happened while the command ran."""
    exemptions: Counter[Exempt] = field(default_factory=Counter)
    """How often the checks of this act have used each."""

    def exempts(self, exemption: Exempt, applies: object) -> bool:
        """Returns whether the exemption applies, and counts it if so."""
        self.exemptions[exemption] += bool(applies)
        return bool(applies)

    def exempts_any(self, cases: dict[Exempt, object]) -> bool:
        """Returns whether one of the exemptions applies, and counts the first that does."""
        return any(self.exempts(exemption, applies) for exemption, applies in cases.items())

    @property
    def has_succeeded(self) -> bool:
        """Whether a command has waited for its result, and has ended with status 0."""
        return bool(self.kind) and not self.status and not self.is_detached

    @property
    def may_be_undone(self) -> bool:
        """Whether a deployment with --rollback-on-failure has failed."""
        return bool(self.origins and self.status)

    @property
    def is_rollback(self) -> bool:
        return self.kind.startswith("rollback")

    def may_pass(self, key: str, settings: Settings) -> bool:
        """Whether the manual lets an update complete with this bad release, which looks like a good one."""
        old = self.before.services.get(key)
        good = self.good.get(key, settings)
        was_serving = old is not None and bool(old.serving) and old.is_settled and is_good(good.image)
        match settings.quality:
            case "exit0":
                is_server = was_serving and (
                    good.has_port or good.has("listens", "route") or settings.has("no_outage")
                )
                return settings.has("on_failure", "no_restart") and not is_server
            case "deaf":
                return not (was_serving and good.has("listens") and good.has_port and settings.has_port)
        return settings.quality == "late"

    def has_worked(self, key: str) -> bool:
        """Whether the service has settings that work for all of its replicas."""
        service = self.after.services[key]
        if service.is_settled or key not in self.good:
            return True
        return is_good(self.good[key].image) and not self.holds_broken_replicas(key, service)

    def holds_broken_replicas(self, key: str, service: Service) -> bool:
        """Whether canaries are held, and the other replicas keep a bad release that no update has stopped."""
        return service.state == "held" and not is_good(self.settled[key].image)

    def lacks_dependency(self, key: str) -> bool:
        needed = map(self.before.services.get, self.needs.get(key, set()) - {MIGRATION, SEED})
        return any(service and not service.serving for service in needed)

    def lasting(self) -> list[tuple[str, Service, Service]]:
        """Returns the services that exist both before and after the act, with both of their states."""
        after = self.after.services
        return [(key, old, after[key]) for key, old in self.before.services.items() if key in after]

    def started(self, service: Service) -> list[Container]:
        return [container for container in service.containers if container.started_at > self.before.time]
