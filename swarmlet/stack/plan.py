"""Compares a stack with the cluster: the changes that deploying it makes, or why it is refused. Pure.

An existing network is never changed. A secret or config with other data gets a new version, which each
service gets with the rest of its spec, in one update.
"""

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.networks import is_encrypted
from swarmlet.api.updatestate import PAUSED
from swarmlet.compose.convert import Stack
from swarmlet.control.validation.import_guard import (
    keep_import_guard,
    pass_import_guard_on,
    saved_import_guard,
)
from swarmlet.control.validation.network_spec import differences
from swarmlet.control.validation.other_stacks import other_data_refusal
from swarmlet.control.validation.secret_config_spec import outside_stack
from swarmlet.control.validation.service_spec import fill_defaults
from swarmlet.rules.data.writers import mark_writer_like
from swarmlet.rules.routes.spec import route_name
from swarmlet.rules.services.dependencies import runs_once
from swarmlet.stack.checks import check, refused_secrets, refused_users
from swarmlet.stack.references import Ids, refer_by_id, versions_of
from swarmlet.stack.route_moves import RouteMove, plan_moves
from swarmlet.stack.state import State, payloads_of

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
    user_ids: Sequence[str]
    """The services that use it now."""

    @property
    def kind(self) -> str:
        return "secret" if isinstance(self.spec, pb.SecretSpec) else "config"

    @property
    def is_new_version(self) -> bool:
        """Whether the secret or config gets a new id, which replaces the tasks that use it."""
        return (
            self.current is None or self.has_new_data or self.spec.templating != self.current.spec.templating
        )


@dataclass(frozen=True)
class ServiceChange:
    """A service's desired spec, and its current state if it exists."""

    key: str
    """Its name in the file; its id if the file does not name it."""
    spec: pb.ServiceSpec
    """Names stand for the ids that do not exist yet. A front end may still pin the image."""
    current: pb.Service | None
    needs: Sequence[str]
    """The keys of the services that have to be up before this one is created or changed."""
    kept_versions: Ids
    """The secrets and configs of which it keeps the version that it has."""
    revision: int = 0
    """The revision that it is rolled back to, if any."""
    dependents: Sequence[str] = ()
    """The names of the services that are restarted because its tasks are replaced."""
    restarted_after: Sequence[str] = ()
    """The names of the dependencies that are the only reason to replace its tasks."""

    @property
    def requested(self) -> pb.ServiceSpec:
        """A copy of the spec, with the cluster's defaults."""
        spec = deepcopy(self.spec)
        fill_defaults(spec)
        return spec

    @property
    def is_changed(self) -> bool:
        """Whether more than credentials and the mark of a default single writer would change."""
        if self.current is None:
            return True
        requested = self.requested
        requested.task_template.container_spec.ClearField("pull_auth")
        mark_writer_like(requested, self.current.spec)
        return requested != self.current.spec

    @property
    def starts_rollout(self) -> bool:
        """Whether the deployment changes the service, or resumes its paused update."""
        return self.is_changed or (self.current is not None and is_paused(self.current))


@dataclass(frozen=True)
class DeploymentPlan:
    """The changes that deploy a stack, in the order in which they are made."""

    stack: Stack
    networks: Sequence[pb.NetworkSpec]
    """The networks to create."""
    payloads: Sequence[PayloadChange]
    removed: Sequence[pb.Service]
    services: Sequence[ServiceChange]
    """All of the stack, changed or not. Those that give up a port come before those that take it."""
    other_users: Sequence[ServiceChange]
    """Services that the file does not name, but that get its secrets and configs. They come last."""
    untouched: Mapping[str, pb.Service]
    """By key, the services that a partial stack leaves out, but depends on."""
    ids: Ids
    """The ids of existing networks, secrets and configs that stay valid."""
    warnings: Sequence[str]
    moves: Sequence[RouteMove]
    is_deployment: bool = True
    """False if it comes from no files, and so is nothing that a rollback of the stack undoes."""
    is_partial: bool = False
    """Whether its specs are the deployed ones with some changes, and not those of files."""


def make_plan(
    stack: Stack, state: State, *, remove: Collection[str] = (), force: bool = False
) -> DeploymentPlan:
    """Plans the stack's deployment. Raises FailedPrecondition with everything that the cluster would refuse.

    `remove` are the names of services. `force` overwrites data that was changed outside the stack.
    """
    conflicts = [
        other_data_refusal(change.kind, change.spec.name, other_stack)
        for change in _payload_changes(stack, state)
        if change.is_new_version
        and (other_stack := state.sharing_stacks.get((change.kind, change.spec.name)))
    ]
    stack = replace(
        stack,
        secrets=[spec for spec in stack.secrets if ("secret", spec.name) not in state.sharing_stacks],
        configs=[spec for spec in stack.configs if ("config", spec.name) not in state.sharing_stacks],
    )
    payloads = [*_payload_changes(stack, state)]
    ids = _lasting_ids(state, payloads)
    kept_versions = {key: _kept_versions(state, spec.name) for key, spec in stack.services.items()}
    specs = {
        key: _completed(spec, state, {**ids, **kept_versions[key]}) for key, spec in stack.services.items()
    }
    for spec in specs.values() if stack.is_project else ():
        current = state.services.get(spec.name)
        if guarded := current.spec if current is not None else saved_import_guard(state.cluster, spec.name):
            pass_import_guard_on(guarded, spec)
    removed = [state.services[name] for name in sorted(remove) if name in state.services]
    moves = plan_moves(state, specs, stack.needs, removed)
    keys, problems = check(stack, state, specs, removed, {route_name(move.route) for move in moves})
    problems += [*conflicts, *_unprotected_networks(stack, state)]
    if not force:
        problems += _overwritten(payloads)
    left_out = {
        need: f"{stack.name}_{need}" for key in specs for need in stack.needs[key] if need not in specs
    }
    problems += [f"service {name} not found" for name in left_out.values() if name not in state.services]
    services = [
        ServiceChange(
            key, specs[key], state.services.get(specs[key].name), stack.needs[key], kept_versions[key]
        )
        for key in keys
    ]
    other_users = [*_other_users(stack, state, ids, services, removed)]
    problems += refused_users(state, [change.spec for change in other_users])
    problems += refused_secrets(stack, state, [change.spec for change in (*services, *other_users)])
    if problems:
        raise FailedPrecondition("\n".join(problems))
    return DeploymentPlan(
        stack=stack,
        networks=[spec for spec in stack.networks if spec.name not in state.networks],
        payloads=payloads,
        removed=removed,
        services=services,
        other_users=other_users,
        untouched={key: state.services[name] for key, name in left_out.items()},
        ids=ids,
        warnings=[*_kept_networks(stack, state), *_scaled_down(services)],
        moves=moves,
    )


def is_paused(service: pb.Service) -> bool:
    """Whether the service's rollout is paused, so that an update without changes resumes it."""
    return service.update_status.state in PAUSED


def published(spec: pb.ServiceSpec) -> list[Hashable]:
    """Returns the spec's ports and routes, which no other service can have."""
    endpoint = spec.endpoint_spec
    ports = [(port.protocol, port.published_port) for port in endpoint.ports if port.published_port]
    return [*ports, *map(route_name, endpoint.routes)]


def keep_scale(mode: pb.ServiceMode, current: pb.ServiceMode) -> None:
    """With autoscaling, keeps the cluster's number of replicas: the file's is only for the start."""
    autoscale = mode.replicated.autoscale
    if mode.replicated.HasField("autoscale") and current.replicated.HasField("autoscale"):
        mode.replicated.replicas = min(max(current.replicated.replicas, autoscale.min), autoscale.max)


def _payload_changes(stack: Stack, state: State) -> Iterator[PayloadChange]:
    """Yields the stack's secrets and configs that must be created or updated."""
    users: dict[tuple[str, str], list[str]] = {}
    for service in state.users:
        for key in versions_of(service.spec):
            users.setdefault(key, []).append(service.id)
    for (kind, name), spec in payloads_of(stack).items():
        current: pb.Secret | pb.Config | None
        if kind == "secret":
            current, has_new_data = state.secrets.get(name), name not in state.same_secrets
        else:
            current = state.configs.get(name)
            has_new_data = current is None or current.spec.data != spec.data
        change = PayloadChange(spec, current, has_new_data, users.get((kind, name), ()))
        # If the file has caught up with a change outside the stack, the update makes the data the stack's.
        if (
            current is None
            or change.is_new_version
            or current.changed_outside_stack
            or change.spec.labels != current.spec.labels
        ):
            yield change


def _overwritten(payloads: Sequence[PayloadChange]) -> Iterator[str]:
    """Yields an error for each secret or config whose data was set outside a stack and would be replaced."""
    for change in payloads:
        current = change.current
        if current is None or not change.has_new_data:
            continue
        if current.changed_outside_stack or STACK_LABEL not in current.spec.labels:
            verb = "changed" if current.changed_outside_stack else "created"
            yield outside_stack(change.kind, change.spec.name, verb)


def _lasting_ids(state: State, payloads: Sequence[PayloadChange]) -> Ids:
    """Returns the ids of existing networks, and of the secrets and configs that get no new version."""
    ids = {("network", name): network.id for name, network in state.networks.items()}
    ids |= {("secret", name): secret.id for name, secret in state.secrets.items()}
    ids |= {("config", name): config.id for name, config in state.configs.items()}
    for change in payloads:
        if change.is_new_version:
            ids.pop((change.kind, change.spec.name), None)
    return ids


def _kept_versions(state: State, name: str) -> Ids:
    """Returns the ids of the secret and config versions that the service keeps.

    Earlier versions with the file's content stay, so that undoing a failed deployment replaces no task.
    """
    current = state.services.get(name)
    used = {} if current is None else versions_of(current.spec)
    return {key: version_id for key, version_id in used.items() if version_id in state.same_versions}


def _other_users(
    stack: Stack, state: State, ids: Ids, planned: Sequence[ServiceChange], removed: Sequence[pb.Service]
) -> Iterator[ServiceChange]:
    """Yields updates for unplanned services that use an outdated version of a stack's secret or config.

    That includes services that an earlier deployment did not reach. It leaves out those that run once, since
    an update would run them again. They get the new version when they are deployed themselves.
    """
    stack_payloads = payloads_of(stack)
    named = {change.spec.name for change in planned} | {service.spec.name for service in removed}
    users_of: dict[tuple[str, str], list[str]] = {}
    for change in planned:
        for key in versions_of(change.spec):
            users_of.setdefault(key, []).append(change.key)
    for service in state.users:
        used = versions_of(service.spec)
        kept_versions = {
            key: version_id
            for key, version_id in used.items()
            if key not in stack_payloads or version_id in state.same_versions or version_id == ids.get(key)
        }
        would_run_again = runs_once(service) or service.id in state.ended
        if service.spec.name not in named and kept_versions != used and not would_run_again:
            spec = deepcopy(service.spec)
            refer_by_id(spec, {**ids, **kept_versions})
            needs = {need for key in used.keys() - kept_versions.keys() for need in users_of.get(key, ())}
            yield ServiceChange(service.id, spec, service, sorted(needs), kept_versions)


def _scaled_down(services: Sequence[ServiceChange]) -> Iterator[str]:
    """Warnings for services that get fewer replicas: somebody may have scaled them up for load."""
    for change in services:
        if change.current is not None:
            before, after = (s.mode.replicated.replicas for s in (change.current.spec, change.requested))
            if after < before:
                yield f"service {change.spec.name} is scaled down from {before} to {after}, as in the file"


def _completed(desired: pb.ServiceSpec, state: State, ids: Ids) -> pb.ServiceSpec:
    """Copies the spec with ids, keeping the deployed restart counter, autoscaled count and import guard."""
    spec = deepcopy(desired)
    refer_by_id(spec, ids)
    current = state.services.get(spec.name)
    if current is not None:
        spec.task_template.force_update = current.spec.task_template.force_update
        if spec.name in state.failed or _is_abandoned(current, spec):
            # Otherwise the same file could never get past a migration that has failed once.
            spec.task_template.force_update += 1
        keep_scale(spec.mode, current.spec.mode)
        keep_import_guard(current.spec, spec)
    return spec


def _is_abandoned(current: pb.Service, spec: pb.ServiceSpec) -> bool:
    """Whether the service was scaled to 0 after its update had failed, and `spec` gives it replicas again.

    A rollback leaves a failed migration like that. Scaling alone would not try its version again.
    """
    mode = current.spec.mode
    is_scaled_to_zero = mode.HasField("replicated") and not (
        mode.replicated.replicas or mode.replicated.stopped_replicas
    )
    return is_paused(current) and is_scaled_to_zero and spec.mode != mode


def _unprotected_networks(stack: Stack, state: State) -> Iterator[str]:
    """Yields an error for each existing network that is not internal or encrypted, as the file asks."""
    for spec in stack.networks:
        current = state.networks.get(spec.name)
        if current is not None and (missing := _protections(spec) - _protections(current.spec)):
            yield (
                f"network {spec.name} is not {' or '.join(sorted(missing))}, and a network cannot be "
                "changed: give it another `name` in the file, and its services move to a new one"
            )


def _protections(spec: pb.NetworkSpec) -> set[str]:
    """Returns which of "internal" and "encrypted" the network is."""
    settings = {"internal": spec.internal_only, "encrypted": is_encrypted(pb.Network(spec=spec))}
    return {word for word, is_set in settings.items() if is_set}


def _kept_networks(stack: Stack, state: State) -> Iterator[str]:
    """Yields a warning for each existing network that differs from the file, since it is not changed."""
    for spec in stack.networks:
        current = state.networks.get(spec.name)
        changed = differences(spec, current.spec) if current is not None else []
        # Any subnet suits a file that names none, such as the one that an imported network has kept.
        if not spec.ipam_options.configs and "ipam_options" in changed:
            changed.remove("ipam_options")
        if changed:
            words = ", ".join(_IN_FILES[name] for name in changed)
            yield (
                f"network {spec.name} keeps its settings, although the file changes some ({words}): "
                "remove it first, with the services that use it, or give the new one another name"
            )
