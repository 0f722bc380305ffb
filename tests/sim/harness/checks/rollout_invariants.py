"""What `pre_start` and canaries promise. Judged by tasks, engines and users' writes, not by the gate."""

from collections import defaultdict
from collections.abc import Callable

from swarmlet.api import pb, taskstate
from swarmlet.store.store import Store
from swarmlet.store.tables import slot_key
from tests.sim.harness.world.cluster_hosts import Host

type _Revision = tuple[str, int, tuple[str, ...]]


class RolloutChecker:
    def __init__(self, truth: Store, hosts: dict[str, Host], violation: Callable[[str], None]) -> None:
        self._truth = truth
        self._hosts = hosts
        self._violation = violation
        self._allowed: defaultdict[str, set[_Revision]] = defaultdict(set)
        """By service: the revisions whose pre_start has succeeded, or that it was rolled back to."""
        self._passed: dict[str, _Revision] = {}
        """The services whose present rollout has had its pre_start."""
        self._held: dict[str, int] = {}
        """The services that wait for a user, with the most slots that may have the new revision."""

    def restored(self) -> None:
        """Accepts the revisions of a restored backup, whose pre_start steps do not run again."""
        for service in self._truth.view.services:
            specs = [
                service.spec.task_template,
                service.previous_spec.task_template,
                service.gate.stable.spec,
            ]
            self._allowed[service.id].update(map(_revision, specs))

    def service_changed(self, old: pb.Service | None, new: pb.Service, *, is_by_user: bool) -> None:
        revision, state = _revision(new.spec.task_template), new.update_status.state
        is_new = old is None or _revision(old.spec.task_template) != revision
        if state == pb.UPDATE_STATE_ROLLBACK_STARTED or not new.spec.pre_start.steps:
            self._allowed[new.id].add(revision)
        if old is None or _steps(old.spec) != _steps(new.spec):
            self._passed.pop(new.id, None)
        is_scaled = old is not None and old.spec.mode != new.spec.mode
        if is_new or (is_by_user and not is_scaled):
            self._held.pop(new.id, None)
        if new.id in self._held and state == pb.UPDATE_STATE_COMPLETED:
            self._violation(f"the held update of {new.spec.name} has completed by itself")
        is_told_apart = _revision(new.gate.stable.spec) != revision
        if state == pb.UPDATE_STATE_HELD and not new.spec.canary.wait_ns and is_told_apart:
            self._held.setdefault(new.id, max(new.spec.canary.tasks, self._new_slots(new)))

    def task_created(self, task: pb.Task) -> None:
        service, revision = self._truth.view.services.get(task.service_id), _revision(task.spec)
        if service is None:
            return
        if task.one_off == pb.ONE_OFF_PRE_START:
            if self._passed.get(service.id) == revision and len(service.spec.pre_start.steps) == 1:
                self._violation(f"{task.name} runs again in a rollout in which it has succeeded")
        elif not task.one_off and revision not in self._allowed[service.id]:
            self._violation(f"{task.name} of {revision} was created before its pre_start had succeeded")
        # The write that replaces a failed canary can also roll the service back.
        is_current = revision == _revision(service.spec.task_template)
        if service.id in self._held and is_current and self._new_slots(service) > self._held[service.id]:
            self._violation(f"the held update of {service.spec.name} has gone on to {task.name} by itself")

    def task_changed(self, task: pb.Task) -> None:
        if task.one_off == pb.ONE_OFF_PRE_START and task.status.state == pb.TASK_STATE_COMPLETE:
            self._allowed[task.service_id].add(_revision(task.spec))
            service = self._truth.view.services.get(task.service_id)
            last_images = (
                [] if service is None else [step.image for step in service.spec.pre_start.steps[-1:]]
            )
            if last_images == [task.spec.container_spec.image] and task.spec_version == service.spec_version:
                # The last step has an image of its own.
                self._allowed[service.id].add(_revision(service.spec.task_template))
            if service is not None and service.gate.step_task_id == task.id:
                self._passed[task.service_id] = _revision(task.spec)

    def task_started(self, task: pb.Task) -> None:
        """Checks that a one-off task does not run twice, on any node that has not been removed."""
        running = [
            f"{task_id[:5]} on {host.name}"
            for host in self._hosts.values()
            if self._truth.view.nodes.get(host.name) is not None
            for task_id in host.engine.running_task_ids()
            if slot_key(host.engine.known[task_id]) == slot_key(task)
        ]
        if task.one_off and len(running) > 1:
            self._violation(f"{task.name} runs twice at a time: {', '.join(running)}")

    def _new_slots(self, service: pb.Service) -> int:
        revision = _revision(service.spec.task_template)
        tasks = filter(taskstate.is_desired_up, self._truth.view.tasks.find("service", service.id))
        return len({slot_key(task) for task in tasks if _revision(task.spec) == revision})


def _steps(spec: pb.ServiceSpec) -> object:
    return spec.task_template, spec.endpoint_spec.ports, spec.pre_start.steps


def _revision(spec: pb.TaskSpec) -> _Revision:
    """All that simulated users change in tasks, but for secrets, whose rotation need not pass the gates."""
    container = spec.container_spec
    return container.image, spec.force_update, tuple(config.config_id for config in container.configs)
