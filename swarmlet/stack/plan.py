"""Compares a stack with the cluster: the changes that deploying it makes, or why it is refused. Pure.

An existing network is never changed. A secret or config with other data gets a new version, to which the
cluster updates all services that use it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.labels import STACK_LABEL
from swarmlet.compose.convert import Stack
from swarmlet.control.validation.network_spec import differences
from swarmlet.control.validation.secret_config_spec import outside_stack
from swarmlet.control.validation.service_spec import fill_defaults
from swarmlet.stack.checks import check
from swarmlet.stack.references import Ids, refer_by_id
from swarmlet.stack.state import State

_IN_FILES = {
    "attachable": "attachable",
    "config_from": "config_from",
    "driver_configuration": "driver or driver_opts",
    "ingress": "ingress",
    "internal_only": "internal",
    "ipam_options": "ipam",
    "ipv6_enabled": "enable_ipv6",
    "labels": "labels",
    "scope": "scope",
}
"""The names of a network's fields in a Compose file."""


@dataclass(frozen=True)
class PayloadChange:
    """A secret or config to create or update."""

    spec: pb.SecretSpec | pb.ConfigSpec
    current: pb.Secret | pb.Config | None
    has_new_data: bool

    @property
    def kind(self) -> str:
        return "secret" if isinstance(self.spec, pb.SecretSpec) else "config"

    @property
    def is_new_version(self) -> bool:
        """Whether it gets a new id, which replaces the tasks of the services that use it."""
        return (
            self.current is None or self.has_new_data or self.spec.templating != self.current.spec.templating
        )


@dataclass(frozen=True)
class ServiceChange:
    """A service as it is to be, and as it is, if it exists."""

    key: str
    """Its name in the file."""
    spec: pb.ServiceSpec
    """Names stand for the ids that do not exist yet. A front end may still pin the image."""
    current: pb.Service | None
    needs: Sequence[str]
    """The keys of the services that have to be up before this one is created or changed."""

    @property
    def requested(self) -> pb.ServiceSpec:
        """A copy of the spec, with the cluster's defaults."""
        spec = deepcopy(self.spec)
        fill_defaults(spec)
        return spec

    @property
    def is_changed(self) -> bool:
        """Whether more than credentials would change."""
        if self.current is None:
            return True
        requested = self.requested
        requested.task_template.container_spec.ClearField("pull_auth")
        return requested != self.current.spec


@dataclass(frozen=True)
class Plan:
    """The changes, in the order in which they are made."""

    stack: Stack
    networks: Sequence[pb.NetworkSpec]
    """To create."""
    payloads: Sequence[PayloadChange]
    removed: Sequence[pb.Service]
    services: Sequence[ServiceChange]
    """All of the stack, changed or not. Those that give up a port come before those that take it."""
    untouched: Mapping[str, pb.Service]
    """By key, the services that a partial stack leaves out, but depends on."""
    ids: Ids
    """Those that stay valid."""
    warnings: Sequence[str]


def make_plan(stack: Stack, state: State, *, remove: Collection[str] = (), force: bool = False) -> Plan:
    """Raises FailedPrecondition with everything that the cluster would refuse.

    `remove` are the names of services. `force` overwrites data that was changed outside the stack.
    """
    payloads = [*_payload_changes(stack, state)]
    ids = _lasting_ids(state, payloads)
    specs = {key: _completed(spec, state, ids) for key, spec in stack.services.items()}
    removed = [state.services[name] for name in sorted(remove) if name in state.services]
    keys, problems = check(stack, state, specs, removed)
    if not force:
        problems += _overwritten(payloads)
    left_out = {
        need: f"{stack.name}_{need}" for key in specs for need in stack.needs[key] if need not in specs
    }
    problems += [f"service {name} not found" for name in left_out.values() if name not in state.services]
    if problems:
        raise FailedPrecondition("\n".join(problems))
    return Plan(
        stack=stack,
        networks=[spec for spec in stack.networks if spec.name not in state.networks],
        payloads=payloads,
        removed=removed,
        services=[
            ServiceChange(key, specs[key], state.services.get(specs[key].name), stack.needs[key])
            for key in keys
        ],
        untouched={key: state.services[name] for key, name in left_out.items()},
        ids=ids,
        warnings=[*_kept_networks(stack, state)],
    )


def is_paused(service: pb.Service) -> bool:
    """Whether an update without changes would resume its rollout."""
    return service.update_status.state in (pb.UPDATE_STATE_PAUSED, pb.UPDATE_STATE_ROLLBACK_PAUSED)


def keep_scale(mode: pb.ServiceMode, current: pb.ServiceMode) -> None:
    """With autoscaling, keeps the cluster's number of replicas: the file's is only for the start."""
    autoscale = mode.replicated.autoscale
    if mode.replicated.HasField("autoscale") and current.replicated.HasField("autoscale"):
        mode.replicated.replicas = min(max(current.replicated.replicas, autoscale.min), autoscale.max)


def _payload_changes(stack: Stack, state: State) -> Iterator[PayloadChange]:
    changes = [
        PayloadChange(spec, state.secrets.get(spec.name), has_new_data=spec.name not in state.same_secrets)
        for spec in stack.secrets
    ]
    for spec in stack.configs:
        config = state.configs.get(spec.name)
        changes.append(
            PayloadChange(spec, config, has_new_data=config is None or config.spec.data != spec.data)
        )
    for change in changes:
        current = change.current
        # If the file has caught up with a change outside the stack, the update makes the data the stack's.
        if (
            current is None
            or change.is_new_version
            or current.changed_outside_stack
            or change.spec.labels != current.spec.labels
        ):
            yield change


def _overwritten(payloads: Sequence[PayloadChange]) -> Iterator[str]:
    """Errors for data that no stack has written, and that the file would replace."""
    for change in payloads:
        current = change.current
        if current is None or not change.has_new_data:
            continue
        if current.changed_outside_stack or STACK_LABEL not in current.spec.labels:
            verb = "changed" if current.changed_outside_stack else "created"
            yield outside_stack(change.kind, change.spec.name, verb)


def _lasting_ids(state: State, payloads: Sequence[PayloadChange]) -> Ids:
    ids = {("network", name): network.id for name, network in state.networks.items()}
    ids |= {("secret", name): secret.id for name, secret in state.secrets.items()}
    ids |= {("config", name): config.id for name, config in state.configs.items()}
    for change in payloads:
        if change.is_new_version:
            ids.pop((change.kind, change.spec.name), None)
    return ids


def _completed(desired: pb.ServiceSpec, state: State, ids: Ids) -> pb.ServiceSpec:
    """A copy with ids, and with what the cluster decides rather than the file."""
    spec = deepcopy(desired)
    refer_by_id(spec, ids)
    current = state.services.get(spec.name)
    if current is not None:
        spec.task_template.force_update = current.spec.task_template.force_update
        keep_scale(spec.mode, current.spec.mode)
    return spec


def _kept_networks(stack: Stack, state: State) -> Iterator[str]:
    for spec in stack.networks:
        current = state.networks.get(spec.name)
        if current is not None and (changed := differences(spec, current.spec)):
            words = ", ".join(_IN_FILES[name] for name in changed)
            yield (
                f"network {spec.name} keeps its settings, although the file changes some ({words}): "
                "remove it first, with the services that use it, or give the new one another name"
            )
