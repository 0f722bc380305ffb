"""`stack deploy` in a terminal: gives `swarmlet.stack` the daemon's socket, and shows its progress."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskcause import cause_of
from swarmlet.cli.commands.stack.remove import wait_for_former_tasks
from swarmlet.cli.dry_run import check_dry_run_flags, show_preview
from swarmlet.cli.images.build import build_images
from swarmlet.cli.images.resolve import put_images, rebuild_warnings
from swarmlet.cli.output.screen import display_for
from swarmlet.cli.wait.progress import drawing
from swarmlet.cli.wait.services import PendingService, ServiceWaiter
from swarmlet.cli.wait.timeout import may_be_left
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import INTERRUPTED, CliError
from swarmlet.client.losses import ALLOW_FLAG, Warnings, refuse_data_loss
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.work import CommandRecord
from swarmlet.compose.convert import Stack
from swarmlet.convergence.goal import Goal
from swarmlet.rules.data.volumes import describe_claimed
from swarmlet.stack.deployment import Deployment
from swarmlet.stack.losses import losses_of_plan
from swarmlet.stack.overwritten import overwritten_settings
from swarmlet.stack.plan import DeploymentPlan, make_plan
from swarmlet.stack.preview import preview_plan
from swarmlet.stack.rollback import plan_rollback
from swarmlet.stack.state import State, read_state

RESOLUTIONS = ("always", "changed", "never")


def plan_stack(client: Client, stack: Stack, flags: Mapping[str, Any]) -> tuple[DeploymentPlan, State]:
    """Builds and pins the stack's images, and plans its deployment."""
    built = build_images(client, stack, flags) if stack.builds else set()
    cluster = cluster_of(client)
    state = result_of(read_state(cluster, stack))
    unwanted = state.services.keys() - {spec.name for spec in stack.services.values()} - stack.inactive
    plan = make_plan(stack, state, remove=unwanted if flags["prune"] else (), force=flags["force"])
    by_resolution: dict[str, list[pb.ServiceSpec]] = {}
    for change in plan.services:
        when = stack.resolutions.get(change.spec.name, flags["resolve_image"])
        if change.spec.name not in built:
            by_resolution.setdefault(when, []).append(change.spec)
    for when, specs in by_resolution.items():
        put_images(
            client, specs, state.services, {**flags, "resolve_image": when}, follows_file=stack.is_project
        )
    overwritten = result_of(overwritten_settings(cluster, plan, state))
    return replace(plan, warnings=[*plan.warnings, *overwritten]), state


def roll_back_stack(client: Client, name: str, flags: Mapping[str, Any]) -> None:
    check_dry_run_flags(flags)
    with CommandRecord.on_stack(client, name) as record:
        steps = flags["steps"]
        plan, state = result_of(plan_rollback(cluster_of(client), name, steps, force=flags["force"]))
        if plan.stack.is_project:
            from swarmlet.cli.commands.stack.revived_files import check_restored, revived_files

            attention.add(dict.fromkeys(revived_files(client, plan)))
        carry_out(client, plan, state, flags, work=record)
    if plan.stack.is_project and not (flags["detach"] or flags.get("dry_run")):
        check_restored(client, plan)


def carry_out(
    client: Client,
    plan: DeploymentPlan,
    state: State,
    flags: Mapping[str, Any],
    claims: Iterable[Any] = (),
    *,
    work: CommandRecord | None = None,
) -> None:
    """Executes a deployment plan and waits for its services, or previews it for --dry-run.

    Warns of losses first. A command that has the flag --allow-data-loss refuses data loss unless it is given.
    `flags` are the command's flags; `claims` the names of new volumes with their nodes. `work` begins
    with the first change, and is finished with the last. Raises SwarmletError, and CliError for services
    that do not run.
    """
    cluster, stack = cluster_of(client), plan.stack
    losses = result_of(losses_of_plan(cluster, plan))
    if not flags.get("allow_data_loss", True):
        refuse_data_loss(losses, ALLOW_FLAG)
    if "resolve_image" in flags:
        # Only the commands that deploy files have this flag.
        updates = [
            (change.current, change.requested) for change in plan.services if change.current is not None
        ]
        # Not under "Needs attention": most deployments follow no rebuild, and nothing could silence it.
        for note in rebuild_warnings(client, updates):
            click.echo(note, err=True)
    if flags.get("dry_run"):
        show_preview(result_of(preview_plan(cluster, plan, state)), flags)
        return
    Warnings().announce(losses, is_accepted=flags.get("allow_data_loss", False))
    if work is not None:
        work.begin()
        cluster = cluster_of(work.client)
    for name, node in claims:
        click.echo(f"Claiming {describe_claimed(name)} for {node.description.hostname}")
        result_of(cluster("claim_volume", name=name, node=node.id))
    see = f"stack ps {stack.name}"
    waiting = ServiceWaiter(client, flags["wait_timeout"], see=see, awaits_start=stack.is_project)
    with may_be_left(see), waiting:
        progress = _TerminalProgress(client, plan, waiting, flags)
        deployment = Deployment(plan, cluster, progress, is_edit=not plan.is_deployment)
        try:
            try:
                result_of(deployment.run())
            except SwarmletError as error:
                earlier = [str(pending.error) for pending in waiting.services.values() if pending.error]
                raise CliError("\n".join([*earlier, *deployment.refused.values(), str(error)])) from None
            if work is not None and not deployment.refused:
                work.finish()
            if not flags["detach"]:
                result_of(
                    progress.wait(lambda: all(pending.is_over for pending in waiting.services.values()))
                )
            waiting.conclude(deployment.refused.values(), quiet=flags["quiet"])
        except (CliError, SwarmletError) as error:
            failed = [key for key, pending in waiting.services.items() if pending.error is not None]
            lines = [str(error), *(line for key in failed for line in _advice(client, key))]
            command = "compose rollback" if stack.is_project else f"stack rollback {stack.name}"
            with suppress(CliError, SwarmletError):
                undo = result_of(plan_rollback(cluster, stack.name, 1, force=True))[0].services
                if plan.is_deployment and deployment.has_revised and any(change.revision for change in undo):
                    lines.append(f"To undo this deployment in all services: `swarmlet {command}`")
            raise CliError("\n".join(lines)) from None
        except KeyboardInterrupt:
            if pending_names := [change.spec.name for change in deployment.pending.values()]:
                word = "deployed" if plan.is_deployment else "changed"
                click.echo(f"Not {word}: {', '.join(pending_names)}. Run the command again")
                raise click.exceptions.Exit(INTERRUPTED) from None
            raise


def _advice(client: Client, service_id: str) -> Iterator[str]:
    """Yields the remedies for a service whose tasks wait for their data."""
    with suppress(CliError):
        tasks = client.find(pb.Task, pb.Filter(key="service", values=[service_id]))
        awaited = sorted({name for task in tasks if (name := cause_of(task.status).data)})
        if awaited:
            yield (
                "If the data's node is down or drained, bring it back and run the command again, "
                "or restore a backup"
            )
        for name in awaited:
            yield f"`swarmlet volume release {name}` gives that data up; a cache needs pin_volumes: false"


class _TerminalProgress:
    """Shows a deployment's progress in the terminal. Implements `Progress`."""

    def __init__(
        self, client: Client, plan: DeploymentPlan, waiting: ServiceWaiter, flags: Mapping[str, Any]
    ) -> None:
        self._client = client
        self._plan = plan
        self._waiting = waiting
        self._flags = flags
        self._display = display_for(quiet=flags["quiet"])
        self._draw = drawing(self._display, is_alone=False)
        self._followed: dict[str, PendingService] = {}

    def report(self, text: str) -> None:
        click.echo(text)

    def warn(self, text: str) -> None:
        if text in self._plan.warnings:
            attention.warn_first([text])
        else:
            attention.warn([text])

    async def wait_for_former_tasks(self, names: Set[str]) -> None:
        timeout, quiet = self._flags["wait_timeout"], self._flags["quiet"]
        wait_for_former_tasks(self._client, self._plan.stack.name, names, timeout, quiet=quiet)

    def follow(self, key: str, goal: Goal) -> None:
        """Starts to track the service's convergence under `key`."""
        self._followed[key] = self._waiting.add(goal)

    def is_up(self, key: str) -> bool:
        """Whether the service is tracked, and its dependents may start."""
        return key in self._followed and self._followed[key].is_ready_for_dependents

    def has_succeeded(self, key: str) -> bool:
        return key in self._followed and self._followed[key].has_succeeded

    def failure(self, key: str) -> str | None:
        """Returns "" if the service has failed, else None. The reasons are printed when the command ends."""
        return "" if key in self._followed and self._followed[key].error is not None else None

    async def wait(self, is_enough: Callable[[], bool]) -> None:
        try:
            self._waiting.until(is_enough, self._draw)
        finally:
            # So that messages appear below what was drawn.
            self._display.close()
