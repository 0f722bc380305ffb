"""Decides whether a task matches its service's current spec or has to be replaced, and whether a
gate holds that spec back (`manager.orchestrator.gate`).

The manager, which replaces tasks, and the code that waits for an update must come to the same result.
"""

import json
from collections.abc import Callable
from copy import deepcopy
from hashlib import sha256

from swarmlet.api import pb
from swarmlet.api.networks import needs_ingress
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.routes.spec import target_ports
from swarmlet.rules.services.port_targets import ports_of_task, serves


class Revision:
    """The current revision of a service, to compare tasks with. Made per plan; it caches comparisons."""

    def __init__(self, service: pb.Service, node_of: Callable[[str], pb.Node | None]) -> None:
        self._template = service.spec.task_template
        self._endpoint = service.spec.endpoint_spec
        self._has_left_ingress = service.has_left_ingress
        self._node_of = node_of
        self._verdicts: dict[bytes, bool] = {}

    @classmethod
    def after(
        cls, current: pb.ServiceSpec, spec: pb.ServiceSpec, node_of: Callable[[str], pb.Node | None]
    ) -> Revision:
        """Returns the revision that a service with the `current` spec would have after a change to `spec`."""
        return cls(pb.Service(spec=spec, has_left_ingress=leaves_ingress(current, spec)), node_of)

    def is_outdated(self, task: pb.Task) -> bool:
        """Whether the task has to be replaced to match the service.

        A change of placement alone needs no new task if the task's node satisfies the new constraints. Nor
        does a change of ports, if the task's own ports serve everything that is published now, unless it
        would keep a way out of internal networks.
        """
        if task.spec != self._template:
            if not self.is_same_release(task):
                return True
            if task.spec.placement != (placement := self._template.placement):
                node = self._node_of(task.node_id) if task.node_id else None
                if node is None or not node_matches(placement.constraints, node):
                    return True
        desired = self._endpoint
        if self._has_left_ingress and has_stale_gateway(task, desired):
            return True
        return not serves(task.endpoint.spec, desired) or _waits_for_removed_route(task, desired)

    def is_same_release(self, task: pb.Task) -> bool:
        """Whether the task runs what the service's template says, whatever its placement and its ports.

        Credentials and the swarm's defaults do not count.
        """
        key = task.spec.SerializeToString(deterministic=True)
        if key not in self._verdicts:
            actual, desired = deepcopy(task.spec), deepcopy(self._template)
            has_log_driver = desired.log_driver.name or desired.log_driver.options
            for spec in (actual, desired):
                spec.container_spec.ClearField("pull_auth")
                spec.ClearField("placement")
                if task.spec.has_default_log_driver and not has_log_driver:
                    spec.ClearField("log_driver")
                    spec.ClearField("has_default_log_driver")
            self._verdicts[key] = actual == desired
        return self._verdicts[key]


def leaves_ingress(current: pb.ServiceSpec, spec: pb.ServiceSpec) -> bool:
    """Whether a change from the `current` spec to `spec` removes the service's last port or route."""
    return needs_ingress(current.endpoint_spec) and not needs_ingress(spec.endpoint_spec)


def has_stale_gateway(task: pb.Task, desired: pb.EndpointSpec) -> bool:
    """Whether the task has an external gateway only for its ports or routes, and `desired` has none.

    A host-mode port needs that gateway too.
    """
    if desired.ports or needs_ingress(desired) or not needs_ingress(task.endpoint.spec):
        return False
    specs = [attachment.network.spec for attachment in task.networks_attachments]
    return {spec.internal_only for spec in specs if not spec.ingress} == {True}


def _waits_for_removed_route(task: pb.Task, desired: pb.EndpointSpec) -> bool:
    """Whether the task has never run, and would first have to open a port that no route leads to any more."""
    task_routes = task.endpoint.spec.routes
    if not task_routes or task.HasField("running_since") or task.status.state == pb.TASK_STATE_RUNNING:
        return False
    return not target_ports(task_routes) <= target_ports(desired.routes)


def revision_digest(spec: pb.ServiceSpec) -> bytes:
    """Returns a digest of the settings whose change starts a rollout.

    They are hashed as JSON, since protobuf's encoding may differ between managers.
    """
    # Imported here, because the import would slow the start of commands.
    from google.protobuf.json_format import MessageToDict

    template = deepcopy(spec.task_template)
    template.ClearField("placement")
    template.container_spec.ClearField("pull_auth")
    parts = [MessageToDict(message) for message in (template, *spec.pre_start.steps)]
    ports = ports_of_task(spec.endpoint_spec)
    return sha256(json.dumps([parts, ports], sort_keys=True).encode()).digest()


def is_rotation(service: pb.Service, spec: pb.ServiceSpec) -> bool:
    """Whether `spec` changes only secret data, in a revision that has passed its pre_start steps.

    The steps are not run again for that: the database that they need may be restarting for the same secret.
    """
    gate, digest = service.gate, revision_digest(service.spec)
    return (
        gate.stage != pb.ROLLOUT_STAGE_PRE_START
        and digest in (gate.digest, gate.rotation_digest)
        and digest != revision_digest(spec)
        and revision_digest(_without_secret_ids(service.spec)) == revision_digest(_without_secret_ids(spec))
    )


def has_only_new_data(before: pb.ServiceSpec, after: pb.ServiceSpec) -> bool:
    """Whether the tasks of two specs differ at most in the data of their secrets and configs."""
    return revision_digest(without_version_ids(before)) == revision_digest(without_version_ids(after))


def without_version_ids(spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns a copy of the spec without the ids of its secrets and configs, which change with their data."""
    copy = _without_secret_ids(spec)
    for config in copy.task_template.container_spec.configs:
        config.ClearField("config_id")
    return copy


def _without_secret_ids(spec: pb.ServiceSpec) -> pb.ServiceSpec:
    copy = deepcopy(spec)
    for secret in copy.task_template.container_spec.secrets:
        secret.ClearField("secret_id")
    return copy


def has_gates(spec: pb.ServiceSpec) -> bool:
    """Whether the spec has canaries or pre_start steps, which hold an update back."""
    return bool(spec.canary.tasks or spec.pre_start.steps)


def is_unseen(service: pb.Service) -> bool:
    """Whether the orchestrator has yet to decide if canaries or pre_start steps delay the current spec."""
    is_gated = service.HasField("gate") or has_gates(service.spec)
    return is_gated and service.gate.spec_version != service.spec_version


def is_held_back(service: pb.Service) -> bool:
    """Whether the newest revision has yet to pass its pre_start steps or its canaries."""
    return service.gate.stage != pb.ROLLOUT_STAGE_RELEASED


def has_steps_due(service: pb.Service) -> bool:
    """Whether the current spec's pre_start steps may yet have to run, are running, or have failed."""
    return is_unseen(service) or service.gate.stage == pb.ROLLOUT_STAGE_PRE_START


def note_new_data(service: pb.Service, spec: pb.ServiceSpec) -> None:
    """Records in `service.gate` whether `spec`, the next spec, changes only the data of secrets or configs.

    The gate holds a rollout back for canaries and pre_start steps. For such a change, it records whether the
    canaries are kept, whether the steps are skipped, and the new ids of the stable revision's secrets.
    """
    gate = service.gate
    if revision_digest(spec) == revision_digest(service.spec):
        return
    is_data = has_only_new_data(service.spec, spec)
    gate.keeps_canaries = is_data and (gate.HasField("held_at") or gate.keeps_canaries)
    gate.rotation_digest = revision_digest(spec) if is_rotation(service, spec) else b""
    if not is_data:
        gate.ClearField("rotated_secrets")
        return
    if not is_held_back(service) or not (gate.rotation_digest or gate.rotated_secrets):
        return
    # Rotate only secrets that the stable revision uses too. Other secrets belong to the canaries' release.
    shared = {secret.secret_id for secret in gate.stable.spec.container_spec.secrets}
    before, after = (revision.task_template.container_spec.secrets for revision in (service.spec, spec))
    rotated = dict(gate.rotated_secrets)
    for old, new in zip(before, after, strict=True):
        earlier = [key for key, value in rotated.items() if value == old.secret_id]
        if old.secret_id in shared:
            earlier.append(old.secret_id)
        rotated |= dict.fromkeys(earlier, new.secret_id)
    gate.ClearField("rotated_secrets")
    gate.rotated_secrets.update({old_id: new_id for old_id, new_id in rotated.items() if old_id != new_id})
