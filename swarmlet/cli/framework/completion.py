"""Shell completion for arguments and for values of flags.

A command takes it as `completes=`, an option as `shell_complete=for_flag(...)`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import click
from click.shell_completion import CompletionItem

Offer = Callable[[click.Context, str], Sequence[str | CompletionItem]]


def words(*known: str) -> Offer:
    return lambda _ctx, text: [word for word in known if word.startswith(text)]


def files(_ctx: click.Context, text: str) -> list[CompletionItem]:
    return [CompletionItem(text, type="file")]


def names(kind: str) -> Offer:
    """The names of the cluster's "services", "nodes", ...; none when no daemon answers."""

    def offer(ctx: click.Context, text: str) -> Sequence[str]:
        from swarmlet.client.requests import complete

        return complete(kind, ctx, text)

    return offer


def by_position(*offers: Offer) -> Offer:
    """Uses one offer per argument, in order; later arguments get none."""

    def offer(ctx: click.Context, text: str) -> Sequence[str | CompletionItem]:
        given = len(ctx.params.get("args") or ())
        return offers[given](ctx, text) if given < len(offers) else []

    return offer


def for_flag(offer: Offer) -> Callable[[click.Context, click.Parameter, str], list[CompletionItem]]:
    def complete(ctx: click.Context, _param: click.Parameter, text: str) -> list[CompletionItem]:
        offered = offer(ctx, text)
        return [each if isinstance(each, CompletionItem) else CompletionItem(each) for each in offered]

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
    path = ctx.command_path.partition(" ")[2]
    known = _FILTERS.get(path) or _FILTERS.get(f"system {path}", "")
    return [each for each in known.split() if each.startswith(text)]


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
