"""Edits a stack as a Compose file: writes the file, shows what a changed one would do, and applies it."""

from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, PermissionDenied
from swarmlet.api.labels import STACK_LABEL
from swarmlet.compose.convert import convert
from swarmlet.compose.export import describe
from swarmlet.compose.project import Project, Source, read
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.resources.access import require_operator
from swarmlet.control.serving.frontend import Node, pin_image, send_request
from swarmlet.dashboard.dependencies import PageProgress
from swarmlet.dashboard.preconditions import require_seen, versions_of
from swarmlet.dashboard.request_context import PARTS, access_of, body_of, control_of, text_in
from swarmlet.dashboard.work import recorded
from swarmlet.dashboard.worker import Worker
from swarmlet.monitoring.rows import Row
from swarmlet.rules.commands.losses import describe_loss
from swarmlet.stack.deployment import Deployment
from swarmlet.stack.edit import configs_in_use, plan_edit
from swarmlet.stack.losses import losses_of_plan
from swarmlet.stack.plan import DeploymentPlan
from swarmlet.stack.preview import PreviewedChange, preview_plan
from swarmlet.stack.report import describe_tasks, describe_unplaced, headline, shown_settings, warnings_of
from swarmlet.stack.state import Cluster, State, read_state
from swarmlet.util.diff import difference

FILE_LENGTH_MAX: Final = 1_000_000


async def file(request: web.Request) -> web.Response:
    """Responds with the stack as a Compose file. Only for operators: it has the values of variables."""
    access, control = await access_of(request), await control_of(request, CallOptions(may_be_stale=True))
    if access.role != pb.ACCESS_ROLE_OPERATOR:
        raise PermissionDenied("only operators see a stack's file, as there may be passwords in it")
    stack = request.match_info["name"]
    stack_filters = [pb.Filter(key="label", values=[f"{STACK_LABEL}={stack}"])]
    services = (await control.list_services(pb.ListServicesRequest(filters=stack_filters))).services
    if not services:
        raise NotFound(f"nothing found in stack: {stack}")
    networks = (await control.list_networks(pb.ListNetworksRequest())).networks
    configs = await configs_in_use(partial(send_request, control), stack, services)
    text = await request.app[PARTS].worker.run(describe, stack, services, networks, configs)
    return web.json_response({"file": text})


async def preview(request: web.Request) -> web.Response:
    """Responds with the changes that deploying the edited file would make, and with the file's diff."""
    access = await access_of(request)
    require_operator(access)
    body, app_state = await body_of(request, access), request.app[PARTS]
    plan, state, warnings = await _plan(body, app_state.node, app_state.worker)
    # The operator has the stack's file, with all its values, on the same page.
    plan_preview = await preview_plan(cluster_of(app_state.node.control()), plan, state, is_redacted=False)
    lines = await app_state.worker.run(difference, body.get("base", ""), body.get("file", ""))
    return web.json_response(
        {
            "changes": [headline(change) for change in plan_preview.changes],
            "plan": [_change_row(change) for change in plan_preview.changes],
            "warnings": [*warnings, *warnings_of(plan_preview)],
            "difference": lines,
            "seen": _versions_in(plan),
        }
    )


async def deploy(body: dict[str, Any], node: Node, control: ControlInterface, worker: Worker) -> list[str]:
    """Deploys the edited stack, and returns warnings.

    Raises SwarmletError: before any change, unless a dependency does not come up.
    """
    plan, _, warnings = await _plan(body, node, worker)
    require_seen(body, "This stack or one of its images", _versions_in(plan))
    warnings += map(describe_loss, await losses_of_plan(cluster_of(control), plan))
    return await carry_out(plan, control, warnings, "edit")


async def carry_out(
    plan: DeploymentPlan, control: ControlInterface, warnings: list[str], verb: str
) -> list[str]:
    """Runs the plan under a command record for `verb`, and returns `warnings` plus the deployment's.

    Raises SwarmletError.
    """
    name = plan.stack.name
    async with recorded(control, name, verb) as cluster, PageProgress(control, name) as progress:
        progress.warnings += warnings
        deployment = Deployment(plan, cluster, progress, is_edit=True)
        await deployment.run()
        if deployment.refused:
            raise FailedPrecondition("\n".join(deployment.refused.values()))
    return progress.warnings


async def _plan(body: dict[str, Any], node: Node, worker: Worker) -> tuple[DeploymentPlan, State, list[str]]:
    """Plans the edit from the body's `base` to its `file`, with pinned images. For operators only.

    Returns the plan, the state that it is based on, and warnings. Raises SwarmletError with all errors.
    """
    name = text_in(body, "id")
    base, edited = (text_in(body, key, length_max=FILE_LENGTH_MAX) for key in ("base", "file"))
    project = await worker.run(_parse_project, edited)
    after = await worker.run(convert, project, name)
    before = await worker.run(lambda: convert(_parse_project(base), name))
    # The daemon's own rights: the checks need the cluster's settings, which no token may read.
    cluster = partial(send_request, node.control())
    state = await read_state(cluster, after)
    in_use = await configs_in_use(cluster, name, state.services.values())
    plan = await worker.run(plan_edit, before, after, project, state, in_use)
    warnings = [warning.strip() for warning in project.warnings]
    for change in plan.services:
        template, current = change.spec.task_template, change.current
        if (
            current is None
            or template.container_spec.image != current.spec.task_template.container_spec.image
        ):
            warnings += await pin_image(node, template, current)
    return plan, state, warnings


def _versions_in(plan: DeploymentPlan) -> dict[str, str]:
    """Returns the versions of what the plan changes, and the images that it deploys: a tag may move."""
    services = [*plan.services, *plan.other_users]
    changed = [*(change.current for change in services), *(change.current for change in plan.payloads)]
    images = {change.spec.name: change.spec.task_template.container_spec.image for change in services}
    return versions_of([*plan.removed, *(value for value in changed if value is not None)]) | images


def _parse_project(text: str) -> Project:
    return read([Source("compose.yml", text)], {}, Path("/"), _no_file)


def _no_file(path: Path) -> NoReturn:
    """Refuses to read a file: the path would be one on the manager."""
    if path.name == ".env":
        raise FileNotFoundError
    raise PermissionError(1, "files cannot be read from a page; write the file's content under `content`")


def _change_row(change: PreviewedChange) -> Row:
    return {
        "action": change.action,
        "title": headline(change),
        "settings": [
            {"path": setting.path}
            if setting.is_hidden
            else {
                "path": setting.path,
                "old": setting.text_of(setting.old),
                "new": setting.text_of(setting.new),
            }
            for setting in shown_settings(change)
        ],
        "tasks": describe_tasks(change),
        "unplaced": list(describe_unplaced(change)),
    }


def cluster_of(control: ControlInterface) -> Cluster:
    """Wraps control as a Cluster."""
    return partial(send_request, control)
