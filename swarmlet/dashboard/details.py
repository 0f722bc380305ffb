"""Details that a page requests once: an object as `inspect` shows it, a log file, a diagnosis, sizes."""

import json
import re
from collections.abc import Iterable
from contextlib import aclosing
from datetime import UTC, datetime
from functools import partial
from typing import Final

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import NotFound, SwarmletError, Unauthenticated, Unavailable
from swarmlet.ca.certificate_state import state_of
from swarmlet.control.changes.difference import Difference
from swarmlet.control.changes.revision_changes import changes_between, history_of
from swarmlet.control.interface import CallOptions
from swarmlet.control.resources.access import require_operator
from swarmlet.control.serving.frontend import followed_logs, send_request
from swarmlet.dashboard import websocket
from swarmlet.dashboard.auth import LookupFailed
from swarmlet.dashboard.cookies import encrypt_plain_cookie
from swarmlet.dashboard.failover import other_pages
from swarmlet.dashboard.request_context import PARTS, access_of, control_of
from swarmlet.rules.routes.spec import route_name
from swarmlet.stack.redaction import masked

_INSPECTED_KINDS: Final = ("node", "service", "task", "network", "secret", "config")
_HIDDEN: Final = "(shown to operators)"
_SMALL_BYTES_MAX: Final = 16 * 1024
"""Larger objects may take too long to convert on the event loop."""


async def current_user(request: web.Request) -> web.Response:
    """The user who is logged in, with permissions; null, without an error, if nobody is."""
    try:
        access = await access_of(request)
    except LookupFailed as error:
        raise Unavailable(error.message) from error
    except Unauthenticated:
        return web.json_response(None)
    response = web.json_response(
        {
            "name": access.name,
            "role": word_of(pb.AccessRole, access.role),
            "shell": access.shell,
            "others": await other_pages(request),
            "heartbeatSeconds": websocket.HEARTBEAT_SECONDS,
        }
    )
    encrypt_plain_cookie(request, response)
    return response


async def inspect(request: web.Request) -> web.Response:
    """Responds with the object in Docker's JSON.

    A viewer gets no free text, which may have passwords, and no data of a config.
    """
    kind = request.match_info["kind"]
    if kind not in _INSPECTED_KINDS:
        raise NotFound("no such kind of object")
    access, control = await access_of(request), await control_of(request, CallOptions(may_be_stale=True))
    stored = getattr(await send_request(control, f"get_{kind}", reference=request.match_info["id"]), kind)

    def as_json() -> str:
        document = to_docker(stored)
        if access.role != pb.ACCESS_ROLE_OPERATOR:
            document = masked(document, _HIDDEN)
            if "Data" in document.get("Spec", {}):
                document["Spec"]["Data"] = ""
        return json.dumps(document)

    is_large = stored.ByteSize() > _SMALL_BYTES_MAX
    return web.json_response(text=await request.app[PARTS].worker.run(as_json) if is_large else as_json())


async def node_labels(request: web.Request) -> web.Response:
    """Responds with the labels by node id. Only for operators: the feed has no values."""
    require_operator(await access_of(request))
    control = await control_of(request, CallOptions(may_be_stale=True))
    nodes = (await control.list_nodes(pb.ListNodesRequest())).nodes
    return web.json_response({node.id: dict(node.spec.labels) for node in nodes})


async def history(request: web.Request) -> web.Response:
    """A service's revisions, each with what it changed, and with what going back to it would change."""
    access, control = await access_of(request), await control_of(request, CallOptions(may_be_stale=True))
    try:
        response = await control.list_revisions(pb.ListRevisionsRequest(reference=request.match_info["id"]))
    except NotFound as error:
        # The service has just been removed.
        return web.json_response({"error": error.message})
    lines = partial(_difference_lines, is_operator=access.role == pb.ACCESS_ROLE_OPERATOR)

    def as_json() -> str:
        rows = [
            {
                "number": entry.revision.number,
                "at": entry.revision.created_at.seconds,
                "author": entry.author,
                "summary": entry.summary,
                "obstacle": entry.revision.obstacle,
                "changes": lines(entry.changes),
                "undo": lines(changes_between(response.revisions[-1], entry.revision)),
            }
            for entry in history_of(response)
        ]
        return json.dumps({"revisions": rows})

    is_large = response.ByteSize() > _SMALL_BYTES_MAX
    return web.json_response(text=await request.app[PARTS].worker.run(as_json) if is_large else as_json())


def _difference_lines(changes: Iterable[Difference], *, is_operator: bool) -> list[tuple[str, str]]:
    """Returns the lines of a diff, each with its sign, "-" or "+"."""
    lines = []
    for change in changes:
        name = change.path.removeprefix("TaskTemplate.").removeprefix("ContainerSpec.")
        if change.is_hidden:
            lines.append(("+", f"{name}: changed"))
        for sign, value in (("-", change.old), ("+", change.new)):
            if value is not None:
                visible_value = value if is_operator else masked(value, _HIDDEN, change.path)
                lines.append(
                    (
                        sign,
                        f"{name}: {_HIDDEN if visible_value == _HIDDEN else change.text_of(visible_value)}",
                    )
                )
    return lines


async def download_logs(request: web.Request) -> web.StreamResponse:
    """The whole log of a service, task or stack, as `service logs --timestamps` writes it."""
    control = await control_of(request)
    reference = request.query.get("of", "") or request.query.get("stack", "")
    requested = websocket.logs_request(
        {"of": request.query.get("of", ""), "stack": request.query.get("stack", ""), "tail": -1}
    )
    name = re.sub(r"[^\w.-]", "_", reference)[:100] or "logs"
    download = web.StreamResponse(
        headers={
            "Content-Type": "text/plain; charset=utf-8",
            "Content-Disposition": f'attachment; filename="{name}.log"',
        }
    )
    try:
        async with aclosing(followed_logs(lambda: control, requested)) as responses:  # type: ignore[type-var]
            async for response in responses:
                if not download.prepared:
                    # Not before, so that a request for an unknown service gets an error instead of a file.
                    await download.prepare(request)
                lines = [b"# " + warning.encode() + b"\n" for warning in response.warnings]
                for line in response.lines:
                    at = datetime.fromtimestamp(line.timestamp.seconds, UTC)
                    head = f"{at:%Y-%m-%dT%H:%M:%S}.{line.timestamp.nanos:09d}Z {line.task_id[:12]} "
                    lines.append(head.encode() + line.data + b"\n")
                await download.write(b"".join(lines))
    except SwarmletError as error:
        if not download.prepared:
            raise
        await download.write(f"# {error.message}\n".encode())
    if not download.prepared:
        await download.prepare(request)
    await download.write_eof()
    return download


async def diagnose(request: web.Request) -> web.Response:
    """Runs `network diagnose` and responds with its findings; takes some seconds."""
    control = await control_of(request)
    requested = pb.DiagnoseNetworksRequest(reference=request.query.get("of", ""))
    diagnosis = pb.NetworkDiagnosis()
    async with aclosing(control.diagnose_networks(requested)) as responses:
        async for response in responses:
            diagnosis.MergeFrom(response.diagnosis)
    return web.json_response(
        {
            "nodes": len(diagnosis.node_ids),
            "networks": len(diagnosis.network_ids),
            "findings": [
                {
                    "problem": finding.severity == pb.FINDING_SEVERITY_PROBLEM,
                    "kind": finding.kind,
                    "node": finding.node_id,
                    "text": finding.text,
                    "advice": finding.advice,
                }
                for finding in diagnosis.findings
            ],
        }
    )


async def routes(request: web.Request) -> web.Response:
    """The state of each route's certificate and port, and why the router does not run where it should."""
    control = await control_of(request, CallOptions(may_be_stale=True))
    response = await control.list_routes(pb.ListRoutesRequest())
    now = datetime.now(UTC)
    certificates = {
        route_name(status.route): state_of(status.certificate, now)._asdict() for status in response.routes
    }
    problems = {route_name(status.route): status.problem for status in response.routes if status.problem}
    return web.json_response(
        {"certificates": certificates, "problems": problems, "warnings": list(response.warnings)}
    )


async def volume_sizes(request: web.Request) -> web.Response:
    """Responds with bytes by node id and volume name. Slow: the engines look at every file."""
    control = await control_of(request)
    nodes = (await control.list_nodes(pb.ListNodesRequest())).nodes
    hostnames = {node.id: node.description.hostname for node in nodes}
    sizes: dict[str, dict[str, int]] = {}
    errors = []
    async with aclosing(control.disk_usage(pb.DiskUsageRequest(verbose=True))) as responses:
        async for usage in responses:
            if usage.error:
                errors.append(f"No sizes from {hostnames.get(usage.node_id) or usage.node_id}: {usage.error}")
            for kind in usage.kinds:
                if kind.type == "Local Volumes":
                    sizes[usage.node_id] = {item.name: item.size_bytes for item in kind.items}
    return web.json_response({"nodes": sizes, "errors": errors})
