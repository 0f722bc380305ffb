"""Changes the number of replicas of services with autoscaling, by the CPU use of their tasks.

The rules are those of Kubernetes' horizontal pod autoscaler. A service gets as many replicas as meet the CPU
target, with a tolerance of 10%. It scales up at once, but down only to the highest number that was needed
within its stabilization window. Keys are service ids.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from math import ceil

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.manager.orchestrator.tasks import is_over
from swarmlet.manager.reconcile import Key, ReconcilePlan, edit
from swarmlet.manager.usage import UsageCache, interval_of
from swarmlet.rules.services.privileges import spec_refusal
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

TOLERANCE = 0.1
WINDOW = timedelta(minutes=5)
"""For how long fewer replicas must have been enough, unless the service sets its own window."""
UP_REPLICAS_MIN = 4
"""One step may add this many replicas, or double them if that is more."""
ONE_CPU = 10**9
NEEDS_MORE = "needs more"
"""Begins the status message of a service that cannot grow."""


class Autoscaler:
    name = "autoscaler"

    def __init__(self, usage: UsageCache) -> None:
        self._usage = usage
        # How many replicas each service needed at what time, since this manager leads.
        self._recommendations: dict[str, list[tuple[datetime, int]]] = {}

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the changed object's id if the object is a service with autoscaling; else nothing."""
        value = change.current
        return [value.id] if isinstance(value, pb.Service) and _is_autoscaled(value) else []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns the ids of all services with autoscaling."""
        return [service.id for service in view.services.find("autoscaled", True)]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to scale one service by its CPU use, or to store why the service cannot grow."""
        service = view.services.get(str(key))
        if service is None or not _is_autoscaled(service):
            self._recommendations.pop(str(key), None)
            return ReconcilePlan()
        replicas = service.spec.mode.replicated.replicas
        bounds = service.spec.mode.replicated.autoscale
        interval = interval_of(bounds)
        # Scaling requeues the service at once, but the next scaling step needs new measurements.
        clock = ClockSteps(view)
        is_rested = is_over(
            clock.time_of(service, service.autoscale_status.scaled_at) + interval, interval, now
        )
        shares = self._shares(view, service, now) if is_rested else []
        desired = self._wanted(service, shares, clock.steady(now)) if is_rested else replicas
        plan = ReconcilePlan(requeue=now + interval)
        bounded = min(max(desired, bounds.min), bounds.max)
        if bounded > replicas and (refused := spec_refusal(view.cluster(), service.spec)):
            reason = f"{NEEDS_MORE} replicas, but {refused}"
            if service.autoscale_status.message != reason:
                plan.edits.append(_scale(service, replicas, reason, now))
        elif bounded != replicas:
            plan.edits.append(_scale(service, bounded, _reason(replicas, bounded, bounds, shares), now))
        elif desired > bounded:
            reason = f"{NEEDS_MORE} than its maximum of {bounds.max} replicas"
            if service.autoscale_status.message != reason:
                plan.edits.append(_scale(service, replicas, reason, now))
        elif shares and service.autoscale_status.message.startswith(NEEDS_MORE):
            plan.edits.append(_scale(service, replicas, "", now))
        return plan

    def _wanted(self, service: pb.Service, shares: Sequence[float], now: datetime) -> int:
        """Returns the desired number of replicas for `shares`, the tasks' relative CPU use.

        Each call records the number needed. The result rises to that number at once, but falls only to the
        highest number recorded within the stabilization window.
        """
        replicas = service.spec.mode.replicated.replicas
        bounds = service.spec.mode.replicated.autoscale
        window = timedelta(microseconds=bounds.window_ns // 1_000) or WINDOW
        needed = replicas_for(replicas, bounds.cpu_percent / 100, shares)
        # A new leader has no earlier samples, so it assumes that the current replicas were needed.
        earlier_samples = self._recommendations.get(service.id, [(now, replicas)])
        samples = [*(sample for sample in earlier_samples if now - window < sample[0]), (now, needed)]
        self._recommendations[service.id] = samples
        return needed if needed >= replicas else min(replicas, max(count for _, count in samples))

    def _shares(self, view: Tables, service: pb.Service, now: datetime) -> list[float]:
        """Returns each measured task's CPU use, as a share of its reservation, limit or else one CPU."""
        resources = service.spec.task_template.resources
        allotted = resources.reservations.nano_cpus or resources.limits.nano_cpus or ONE_CPU
        interval = interval_of(service.spec.mode.replicated.autoscale)
        running = filter(is_running, view.tasks.find("service", service.id))
        used = (self._usage.nano_cpus(task, now, interval) for task in running)
        return [nano_cpus / allotted for nano_cpus in used if nano_cpus is not None]


def replicas_for(replicas: int, target: float, shares: Sequence[float]) -> int:
    """How many replicas meet the CPU target, if `replicas` tasks use `shares` of their CPUs.

    Tasks that were not measured count as idle when more are needed, and as meeting the target when fewer are.
    """
    if not shares or not target:
        return replicas
    missing = max(0, replicas - len(shares))
    ratio = sum(shares) / len(shares) / target
    if ratio > 1:
        ratio = max(1.0, sum(shares) / (len(shares) + missing) / target)
    else:
        ratio = min(1.0, (sum(shares) + missing * target) / (len(shares) + missing) / target)
    if abs(ratio - 1) <= TOLERANCE:
        return replicas
    # Rounded first, since floating-point noise could otherwise add a replica to an even result.
    return min(ceil(round(ratio * replicas, 6)), max(2 * replicas, replicas + UP_REPLICAS_MIN))


def _is_autoscaled(service: pb.Service) -> bool:
    return service.spec.mode.replicated.HasField("autoscale")


def _reason(before: int, after: int, bounds: pb.Autoscale, shares: Sequence[float]) -> str:
    """Returns the status message that explains a change in the number of replicas."""
    scaled = f"scaled from {before} to {after} replicas"
    if not bounds.min <= before <= bounds.max or not shares:
        return f"{scaled}: the allowed range is {bounds.min} to {bounds.max}"
    used = 100 * sum(shares) / len(shares)
    return f"{scaled}: tasks used {used:.0f}% of their CPUs, the target is {bounds.cpu_percent}%"


@edit
def _scale(tx: Transaction, planned: pb.Service, replicas: int, reason: str, now: datetime) -> None:
    """Stores the number of replicas and the reason, unless the mode has changed since the plan."""
    service = tx.get(pb.Service, planned.id)
    if service is None or service.spec.mode != planned.spec.mode:
        return
    with tx.edit(service) as changed:
        changed.spec.mode.replicated.replicas = replicas
        for before in (changed.previous_spec.mode.replicated, changed.last_good.spec.mode.replicated):
            if before.HasField("autoscale"):
                # A rollback changes the revision, but keeps the autoscaled number of replicas.
                before.replicas = min(max(replicas, before.autoscale.min), before.autoscale.max)
        changed.autoscale_status.message = reason
        changed.autoscale_status.scaled_at.FromDatetime(now)
