"""Requests to a daemon, and output for the user, that several commands have in common."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import click
lazy from google.protobuf.message import Message

from swarmlet.api.labels import STACK_LABEL
from swarmlet.client.errors import CliError, for_each
from swarmlet.client.options import GlobalOptions
lazy from swarmlet.api import pb
lazy from swarmlet.api.enum_names import by_word, words_of
lazy from swarmlet.client.client import Client


def warn(warnings: Iterable[str], prefix: str = "") -> None:
    for warning in warnings:
        click.echo(f"{prefix}{warning}", err=True)


def print_each(references: Iterable[str], act: Callable[[str], object]) -> None:
    """Calls `act` for every reference, and prints those that succeed. Raises one CliError for the rest."""

    def act_and_print(reference: str) -> None:
        act(reference)
        click.echo(reference)

    for_each(references, act_and_print)


def kind_of(message: Message | type[Message]) -> str:
    """Returns the noun for a message's type: "service" for a Service and a ServiceSpec."""
    return message.DESCRIPTOR.name.removesuffix("Spec").lower()


def filters_of(texts: Iterable[str]) -> list[pb.Filter]:
    """Parses `--filter KEY=VALUE`, grouping values by key. Raises CliError for another form."""
    values: dict[str, list[str]] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals:
            raise CliError(f'invalid filter "{text}": want KEY=VALUE')
        values.setdefault(key.strip().lower(), []).append(value.strip())
    return [pb.Filter(key=key, values=key_values) for key, key_values in values.items()]


def stack_filter(stack: str) -> pb.Filter:
    """Returns a filter for all objects of a stack, which carry its name in a label."""
    return pb.Filter(key="label", values=[f"{STACK_LABEL}={stack}"])


def count_stacks(client: Client) -> Counter[str]:
    """How many services each stack has."""
    services = client.find(pb.Service, pb.Filter(key="label", values=[STACK_LABEL]))
    return Counter(service.spec.labels[STACK_LABEL] for service in services)


def availability_of(text: str) -> pb.NodeAvailability.ValueType:
    availability = by_word(pb.NodeAvailability).get(text.lower())
    if availability is None:
        raise CliError(f'invalid availability "{text}", only active, pause and drain are supported')
    return availability


def set_given(message: Message, flags: Mapping[str, Any], fields: Mapping[str, str]) -> None:
    """Sets the fields whose flags were given; `fields` maps flag names to field names."""
    for flag, name in fields.items():
        value = flags[flag]
        if value is None:
            continue
        enum = message.DESCRIPTOR.fields_by_name[name].enum_type
        if enum is not None:
            value = next(number for number, word in words_of(enum).items() if word == value)
        setattr(message, name, value)


def hostnames(client: Client) -> dict[str, str]:
    """The hostnames of all nodes, by their ids."""
    return {node.id: node.description.hostname or node.id for node in client.find(pb.Node)}


def resolve_files(
    client: Client, secrets: Sequence[pb.SecretReference], configs: Sequence[pb.ConfigReference]
) -> None:
    """Fills in the ids of secret and config references by name. Raises CliError for an unknown name."""
    secret_ids = _ids_by_name(client, pb.Secret, [secret.secret_name for secret in secrets])
    for secret in secrets:
        secret.secret_id = secret_ids[secret.secret_name]
    config_ids = _ids_by_name(client, pb.Config, [config.config_name for config in configs])
    for config in configs:
        config.config_id = config_ids[config.config_name]


def _ids_by_name(client: Client, kind: type[pb.Secret | pb.Config], names: Sequence[str]) -> dict[str, str]:
    """Returns the ids of all secrets or configs by name; empty without `names`.

    Uses one request, because each makes the leader scan all objects. Raises CliError for an unknown name.
    """
    stored_objects = client.find(kind) if names else ()
    ids = {stored.spec.name: stored.id for stored in stored_objects}
    for name in names:
        if name not in ids:
            raise CliError(f"{kind_of(kind)} not found: {name}")
    return ids


def list_certificates(client: Client) -> Sequence[pb.Certificate]:
    return client.read(client.control.ListCertificates, pb.ListCertificatesRequest()).certificates


_NAMES: Mapping[str, Callable[[Client], Iterable[str]]] = {
    "certificates": lambda client: [stored.spec.name for stored in list_certificates(client)],
    "configs": lambda client: [stored.spec.name for stored in client.find(pb.Config)],
    "networks": lambda client: [stored.spec.name for stored in client.find(pb.Network)],
    "nodes": lambda client: [stored.description.hostname for stored in client.find(pb.Node)],
    "secrets": lambda client: [stored.spec.name for stored in client.find(pb.Secret)],
    "services": lambda client: [stored.spec.name for stored in client.find(pb.Service)],
    "volumes": lambda client: {stored.name for stored in client.find(pb.Volume)},
    "stacks": count_stacks,
    "constraints": lambda client: {
        constraint for node in client.find(pb.Node) for constraint in _constraints(node)
    },
}


def _constraints(node: pb.Node) -> Iterator[str]:
    """Yields constraints to suggest: both roles, and those that this node satisfies."""
    yield from ("node.role==manager", "node.role==worker")
    yield f"node.hostname=={node.description.hostname}"
    yield f"node.platform.arch=={node.description.platform.architecture}"
    yield from (f"node.labels.{key}=={value}" for key, value in node.spec.labels.items())


def names_of(options: GlobalOptions, kind: str) -> list[str]:
    """The names of the cluster's "services", "nodes", ...; none when no daemon answers."""
    try:
        return _fetch_names(options, kind)
    except CliError:
        return []


def _fetch_names(options: GlobalOptions, kind: str) -> list[str]:
    client = options._replace(timeout_seconds=2, is_patient=False, stale=True).connect()
    return sorted(_NAMES[kind](client))


def complete(kind: str, ctx: click.Context, text: str) -> list[str]:
    """Returns names for shell completion.

    Raises CliError in the daemon: the program then completes the line itself.
    """
    root = ctx.find_root()
    if root.obj is not None:
        candidates = _fetch_names(root.obj, kind)
    else:
        host, context = (root.params.get(name) or "" for name in ("host", "context"))
        candidates = names_of(GlobalOptions(host, timeout_seconds=2, context=context), kind)
    return [name for name in candidates if name.startswith(text)]
