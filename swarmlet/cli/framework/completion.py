"""Shell completion for arguments and for values of flags.

A command takes it as `completes=`, an option as `shell_complete=for_flag(...)`.
"""

from collections.abc import Callable, Mapping, Sequence

import click
from click.shell_completion import CompletionItem

lazy from swarmlet.client.requests import complete

type Offer = Callable[[click.Context, str], Sequence[str | CompletionItem]]


def words(*fixed_words: str) -> Offer:
    """Returns a completer that offers these fixed words."""
    return lambda _ctx, text: [word for word in fixed_words if word.startswith(text)]


def files(_ctx: click.Context, text: str) -> list[CompletionItem]:
    """Tells the shell to complete file names."""
    return [CompletionItem(text, type="file")]


def names(kind: str) -> Offer:
    """Returns a completer for the names of the cluster's "services", "nodes", ...; empty without a daemon."""

    def offer(ctx: click.Context, text: str) -> Sequence[str]:
        return complete(kind, ctx, text)

    return offer


def by_position(*offers: Offer) -> Offer:
    """Returns a completer that uses the nth completer for the nth argument, and none for later ones."""

    def offer(ctx: click.Context, text: str) -> Sequence[str | CompletionItem]:
        arg_count = len(ctx.params.get("args") or ())
        return offers[arg_count](ctx, text) if arg_count < len(offers) else []

    return offer


def for_flag(offer: Offer) -> Callable[[click.Context, click.Parameter, str], list[CompletionItem]]:
    """Adapts a completer to the signature of click's `shell_complete`."""

    def complete(ctx: click.Context, _param: click.Parameter, text: str) -> list[CompletionItem]:
        offered = offer(ctx, text)
        return [item if isinstance(item, CompletionItem) else CompletionItem(item) for item in offered]

    return complete


_DESIRED = "desired-state=running desired-state=shutdown desired-state=accepted"
_FILTERS: Mapping[str, str] = {
    "config ls": "id= label= name=",
    "network ls": "driver=overlay id= label= name= scope=swarm type=custom type=builtin",
    "network prune": "label= label!= until=",
    "node ls": "id= label= membership=accepted name= node.label= role=manager role=worker",
    "node ps": f"{_DESIRED} id= label= name=",
    "secret ls": "id= label= name=",
    "service ls": "id= label= mode=replicated mode=global mode=replicated-job mode=global-job name=",
    "service ps": f"{_DESIRED} id= name= node=",
    "stack ps": f"{_DESIRED} id= name= node=",
    "stack services": "id= label= mode=replicated mode=global name=",
    "system events": "type=container type=node type=service type=network type=secret type=config "
    "event=create event=update event=remove event=die event=start",
    "system prune": "label= until=",
}


def _filters(ctx: click.Context, text: str) -> Sequence[str]:
    """Completes --filter with the filters that the current command supports."""
    path = ctx.command_path.partition(" ")[2]
    filter_names = _FILTERS.get(path) or _FILTERS.get(f"system {path}", "")
    return [word for word in filter_names.split() if word.startswith(text)]


ALWAYS: Mapping[str, Offer] = {
    "--constraint": names("constraints"),
    "--constraint-add": names("constraints"),
    "--filter": _filters,
    "--format": words("json", "table", "{{json .}}"),
}
"""Completions for flags that mean the same in every command."""

SERVICE_FLAGS: Mapping[str, Offer] = {
    "config": names("configs"),
    "env-file": files,
    "mode": words("replicated", "global", "replicated-job", "global-job"),
    "network": names("networks"),
    "secret": names("secrets"),
}
"""Completions for `service create` and `update`, besides flags whose type knows its values.

For `--network-add` and `--network-rm` as well.
"""
