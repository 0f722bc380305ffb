"""`inspect` for every kind of object: Docker's JSON, a template, or readable text."""

from collections.abc import Callable, Sequence
from typing import Any
lazy import json

lazy from google.protobuf.message import Message

from swarmlet.cli.framework.command import BoolFlag
from swarmlet.cli.framework.flags import template_flag, together
from swarmlet.cli.output.formatting import echo, echo_rendered
from swarmlet.client.errors import CliError, fail_with, failures_of, for_each
from swarmlet.client.options import GlobalOptions
lazy from swarmlet.api.docker_json import to_docker
lazy from swarmlet.cli.output.format_template import Template, struct_of, to_json
lazy from swarmlet.cli.output.pretty import describe
lazy from swarmlet.client.client import Client

inspect_flags = together(
    template_flag, BoolFlag.option("--pretty", help="Print the information in a human friendly format")
)


def inspect(
    options: GlobalOptions,
    references: Sequence[str],
    fetch: Callable[[Client, str], Message | dict[str, Any]],
    *,
    template: str | None = None,
    pretty: bool = False,
) -> None:
    """Prints every object that `references` name and that exists, as Docker's `inspect` does.

    `fetch` returns an object, or its Docker JSON.
    Raises CliError for the missing ones after the others were printed.
    """
    if pretty and template:
        raise CliError("--format is incompatible with human friendly format")
    client = options.connect()
    if pretty:
        for_each(references, lambda reference: echo(describe(fetch(client, reference))))
        return
    parsed = Template(template) if template and template != "json" else None
    objects: list[Message | dict[str, Any]] = []
    errors = failures_of(lambda reference: objects.append(fetch(client, reference)), references)
    if parsed is not None:
        for item in objects:
            echo_rendered(parsed.render(struct_of(item)), template or "")
        if not objects:
            echo("")
    else:
        documents = [item if isinstance(item, dict) else to_docker(item) for item in objects]
        echo(
            to_json(documents) if template == "json" else json.dumps(documents, indent=4, ensure_ascii=False)
        )
    fail_with(errors)
