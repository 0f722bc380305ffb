"""The controllers that a leading manager runs, one loop each (`reconcile.ReconcileLoop`)."""

from collections.abc import Callable, Iterable
from dataclasses import replace

from swarmlet.manager.allocator.allocator import Allocator
from swarmlet.manager.features import feature_level
from swarmlet.manager.orchestrator.absences import Absences
from swarmlet.manager.orchestrator.autoscale import Autoscaler
from swarmlet.manager.orchestrator.callers import Callers
from swarmlet.manager.orchestrator.dependencies import HasReported, assume_reported
from swarmlet.manager.orchestrator.drain import Drainer
from swarmlet.manager.orchestrator.jobs import JOBS
from swarmlet.manager.orchestrator.known_ports import KnownPorts
from swarmlet.manager.orchestrator.reaper import Reaper
from swarmlet.manager.orchestrator.services import GLOBAL, REPLICATED
from swarmlet.manager.orchestrator.unhealthy import UnhealthyTasks
from swarmlet.manager.reconcile import Controller
from swarmlet.manager.returning_tasks import ReturningTasks
from swarmlet.manager.scheduler.rebalance import Rebalancer
from swarmlet.manager.scheduler.scheduler import Scheduler
from swarmlet.manager.security.overlay_keys import OVERLAY_KEYS
from swarmlet.manager.security.rotation import ROOT_ROTATION, UnfinishedJoins
from swarmlet.manager.security.secret_gc import SecretGarbageCollector
from swarmlet.manager.usage import UsageCache
from swarmlet.manager.volumes.claims import VolumeClaims


def all_controllers(
    extensions: Iterable[Callable[[], Controller]],
    usage: UsageCache,
    has_reported: HasReported = assume_reported,
) -> list[Controller]:
    """Returns new controllers for one term of leadership. `usage` has what the nodes measure."""
    return [
        *(replace(orchestrator, has_reported=has_reported) for orchestrator in (REPLICATED, GLOBAL, JOBS)),
        Absences(has_reported),
        Drainer(),
        Callers(),
        KnownPorts(),
        ReturningTasks(),
        UnhealthyTasks(),
        Allocator(),
        Scheduler(memory=usage.memory),
        VolumeClaims(),
        Rebalancer(),
        Autoscaler(usage),
        Reaper(),
        ROOT_ROTATION,
        UnfinishedJoins(),
        OVERLAY_KEYS,
        SecretGarbageCollector(),
        *(create() for create in extensions),
        feature_level(),
    ]
