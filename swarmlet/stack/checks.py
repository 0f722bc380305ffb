"""Finds what this cluster would refuse of a stack, by trying it on a copy of the cluster's objects.

Mistakes within a Compose file are found by `compose.validation`. The rules here are control's, which
applies them again.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from functools import partial

from swarmlet.admission import CHECKS
from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.labels import STACK_LABEL
from swarmlet.compose.convert import Stack
from swarmlet.compose.service import PREDEFINED_NETWORKS
from swarmlet.control.resources.service_admission import NewData, Request, Scope, admit
from swarmlet.control.validation.network_spec import fill_network_defaults, make_canonical
from swarmlet.control.validation.new_network import check_new_network
from swarmlet.control.validation.ports import check_ports
from swarmlet.https.routes.passwords import read_passwords
from swarmlet.rules.routes.spec import password_secrets
from swarmlet.rules.services.secret_variables import variable_value
from swarmlet.stack.state import State
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import TRANSACTION_BYTES_MAX

_ANY_TIME = datetime.fromtimestamp(0, UTC)
"""A dry run needs only the admitted spec, which has no times."""


def check(
    stack: Stack,
    state: State,
    specs: Mapping[str, pb.ServiceSpec],
    removed: Collection[pb.Service],
    moving: Collection[str],
) -> tuple[list[str], list[str]]:
    """Validates the stack against the cluster. Returns the service keys in deployment order, and all errors.

    In that order, each service finds its ports free.
    `specs` are the stack's services as they will be sent. `moving` names the routes of `route_moves`.
    """
    view = _tables_from(state)
    for service in removed:
        view.services.remove(service.id)
    problems = [
        *_external_network_errors(stack, state),
        *_external_files(stack, state),
        *_add_networks(view, stack),
    ]
    for spec in specs.values():
        current = state.services.get(spec.name)
        if current is not None and (text := _changed_mode(spec, current)):
            problems.append(text)
            continue
        try:
            _check_service(view, spec, current)
        except SwarmletError as error:
            problems.append(f"service {spec.name}: {error}")
    keys, taken = _order_by_ports(view, specs, state.services, moving)
    return keys, [*problems, *taken]


def refused_users(state: State, specs: Iterable[pb.ServiceSpec]) -> Iterator[str]:
    """Errors for services that only get new secrets or configs, and that may not be updated."""
    view, users = _tables_from(state), {user.spec.name: user for user in state.users}
    for spec in specs:
        view.services.put(users[spec.name])
        try:
            _admitted(view, users[spec.name], NewData(spec), Scope.SETTINGS)
        except SwarmletError as error:
            yield f"service {spec.name} uses a secret or config of the stack and cannot be updated: {error}"


def refused_secrets(stack: Stack, state: State, specs: Iterable[pb.ServiceSpec]) -> list[str]:
    """Errors for the stack's secrets whose data does not suit the services, or the swarm's own settings."""
    view = Tables()
    view.clusters.put(state.cluster)
    data_by_name = {secret.name: secret.data for secret in stack.secrets}
    checks: list[Callable[[], object]] = []
    for name in sorted(data_by_name.keys() - state.same_secrets):
        checks += (partial(check, view, name, data_by_name[name]) for check in CHECKS.secret_change)
    # The managers check new data against the present users too, even if their next spec differs.
    for spec in (*specs, *(user.spec for user in state.users)):
        for reference in spec.task_template.container_spec.secrets:
            if reference.env and reference.secret_name in data_by_name:
                checks.append(partial(variable_value, reference, data_by_name[reference.secret_name]))
        checks += (
            partial(read_passwords, name, data_by_name[name])
            for name in password_secrets(spec)
            if name in data_by_name
        )
    problems = []
    for run_check in checks:
        try:
            run_check()
        except SwarmletError as error:
            problems.append(str(error))
    return list(dict.fromkeys(problems))


def checked_update(state: State, current: pb.Service, request: pb.UpdateServiceRequest) -> pb.ServiceSpec:
    """The spec that the update of one service would store. Raises what the cluster would refuse it with."""
    return _admitted(_tables_from(state), current, request, Scope.SETTINGS | Scope.ENDPOINT)


def _admitted(view: Tables, current: pb.Service, request: Request, scope: Scope) -> pb.ServiceSpec:
    return admit(view, current, request, CHECKS, _ANY_TIME, scope).spec


def _tables_from(state: State) -> Tables:
    view = Tables()
    view.clusters.put(state.cluster)
    for node in state.nodes:
        view.nodes.put(node)
    for network in state.networks.values():
        view.networks.put(network)
    for service in (*state.services.values(), *state.other_services):
        view.services.put(service)
    return view


def _external_network_errors(stack: Stack, state: State) -> Iterator[str]:
    for name in stack.external_networks:
        network = state.networks.get(name)
        if network is None:
            yield (
                f'network "{name}" is declared as external, but could not be found. '
                "You need to create a swarm-scoped network before the stack is deployed"
            )
        elif network.spec.scope != networks.SCOPE_SWARM and name not in PREDEFINED_NETWORKS:
            yield (
                f'network "{name}" is declared as external, but it is not in the right scope: '
                f'"{network.spec.scope}" instead of "{networks.SCOPE_SWARM}"'
            )


def _external_files(stack: Stack, state: State) -> Iterator[str]:
    """Yields an error for each external secret or config that does not exist.

    A stored spec has ids instead, which may be those of removed versions that are kept for it.
    """
    containers = [spec.task_template.container_spec for spec in stack.services.values()]
    secrets = {
        secret.secret_name for container in containers for secret in container.secrets if not secret.secret_id
    }
    secrets.update(*map(password_secrets, stack.services.values()))
    configs = {
        config.config_name for container in containers for config in container.configs if not config.config_id
    }
    for word, missing in (
        ("secret", secrets - state.secrets.keys() - {spec.name for spec in stack.secrets}),
        ("config", configs - state.configs.keys() - {spec.name for spec in stack.configs}),
    ):
        for name in sorted(missing):
            yield f"{word} not found: {name}: it is declared as external, so create it first"


def _add_networks(view: Tables, stack: Stack) -> Iterator[str]:
    """Adds the stack's missing networks to the view, and yields errors for conflicting or invalid ones.

    Invalid ones are added too, so that their services do not report further errors.
    """
    for spec in stack.networks:
        current = view.networks.by_name(spec.name)
        if current is not None:
            if current.spec.labels.get(STACK_LABEL) != stack.name:
                yield (
                    f"network with name {spec.name} already exists, and does not belong to this stack: "
                    "declare it as external, or give this one another name"
                )
            continue
        network = pb.Network(id=spec.name, spec=spec)
        fill_network_defaults(network.spec)
        make_canonical(network.spec)
        try:
            check_new_network(view, network)
        except SwarmletError as error:
            yield f"network {spec.name}: {error}"
        view.networks.put(network)
    for name in stack.external_networks:
        if view.networks.by_name(name) is None:
            view.networks.put(pb.Network(id=name, spec=pb.NetworkSpec(name=name)))


def _changed_mode(spec: pb.ServiceSpec, current: pb.Service) -> str:
    """Returns an error message if the spec would change the service's mode; else ""."""
    old, new = (
        (mode.WhichOneof("mode") or "replicated").replace("_", "-") for mode in (current.spec.mode, spec.mode)
    )
    if old == new:
        return ""
    return (
        f"service {spec.name} is {old} and cannot become {new}: service mode change is "
        f"not allowed. Remove it first with `swarmlet service rm {spec.name}`"
    )


def _check_service(view: Tables, requested: pb.ServiceSpec, current: pb.Service | None) -> None:
    """Checks that the cluster would accept the service, but for its ports. Raises SwarmletError."""
    if current is not None:
        spec = _admitted(view, current, pb.UpdateServiceRequest(spec=requested), Scope.SETTINGS)
        if spec == current.spec:
            return
    elif view.services.by_name(requested.name) is not None:
        raise FailedPrecondition(
            "name conflicts with an existing service that does not belong to this stack: "
            "remove that service, or choose another name"
        )
    else:
        spec = _admitted(view, pb.Service(), pb.CreateServiceRequest(spec=requested), Scope.SETTINGS)
    if (size := spec.ByteSize()) > TRANSACTION_BYTES_MAX:
        raise FailedPrecondition(
            f"its spec is too large: {size} bytes, at most {TRANSACTION_BYTES_MAX}; "
            "move large values into configs"
        )


def _order_by_ports(
    view: Tables,
    specs: Mapping[str, pb.ServiceSpec],
    existing: Mapping[str, pb.Service],
    moving: Collection[str],
) -> tuple[list[str], list[str]]:
    """Orders the keys so that a port is released before it is taken. Also returns errors for ports in use."""
    ordered: list[str] = []
    remaining_keys = list(specs)
    while remaining_keys:
        refused: dict[str, str] = {}
        for key in remaining_keys:
            spec = specs[key]
            current = existing.get(spec.name) or pb.Service(id=key)
            if current.spec.endpoint_spec != spec.endpoint_spec:
                try:
                    check_ports(view, spec, CHECKS, current, moving=moving)
                except SwarmletError as error:
                    refused[key] = f"service {spec.name}: {error}"
                    continue
            view.services.put(pb.Service(id=current.id, spec=spec, endpoint=current.endpoint))
            ordered.append(key)
        if len(refused) == len(remaining_keys):
            return ordered, list(refused.values())
        remaining_keys = list(refused)
    return ordered, []
