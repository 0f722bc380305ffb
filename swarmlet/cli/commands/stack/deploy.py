"""`stack deploy` in a terminal: gives `swarmlet.stack` the daemon's socket, and shows its progress."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskcause import cause_of
from swarmlet.api.updatestate import UNFINISHED
from swarmlet.cli.commands.stack.remove import wait_for_former_tasks
from swarmlet.cli.dry_run import check_dry_run_flags, show_preview
from swarmlet.cli.images.build import build_images
from swarmlet.cli.images.resolve import put_images, rebuild_warnings
from swarmlet.cli.output.screen import display_for
from swarmlet.cli.wait.progress import drawing
from swarmlet.cli.wait.result import CommandResult, ServiceResult
from swarmlet.cli.wait.services import PendingService, ServiceWaiter
from swarmlet.cli.wait.timeout import may_be_left
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import INTERRUPTED, CannotConnect, CliError, WaitAborted
from swarmlet.client.losses import ALLOW_FLAG, Warnings, refuse_data_loss
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.work import CommandRecord
from swarmlet.compose.convert import Stack
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.results import CannotAwait
from swarmlet.rules.data.volumes import describe_claimed
from swarmlet.rules.services.dependencies import runs_once
from swarmlet.stack.deployment import Deployment
from swarmlet.stack.losses import losses_of_plan
from swarmlet.stack.overwritten import overwritten_settings
from swarmlet.stack.plan import DeploymentPlan, make_plan
from swarmlet.stack.preview import preview_plan
from swarmlet.stack.rollback import added_note, dismiss_failures, has_release, plan_rollback
from swarmlet.stack.state import Cluster, State, read_state
from swarmlet.util.plurals import counted
lazy from swarmlet.cli.commands.stack.revived_files import check_restored, revived_files

RESOLUTIONS = ("always", "changed", "never")
_NOT_AT_FAULT = "No service that this deployment changed has failed"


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
        plan, state = result_of(plan_rollback(cluster_of(client), name, flags["steps"], force=flags["force"]))
        _roll_back(client, plan, state, flags, record)
    _check_restored(client, plan, flags)


def _roll_back(
    client: Client,
    plan: DeploymentPlan,
    state: State,
    flags: Mapping[str, Any],
    work: CommandRecord,
    result: CommandResult | None = None,
) -> None:
    """Carries out the plan of a rollback, like `carry_out`."""
    if plan.stack.is_project:
        attention.add(dict.fromkeys(revived_files(client, plan)))
    carry_out(client, plan, state, flags, work=work, result=result)
    if not flags["dry_run"]:
        result_of(dismiss_failures(cluster_of(work.client), plan))


def _check_restored(client: Client, plan: DeploymentPlan, flags: Mapping[str, Any]) -> None:
    if plan.stack.is_project and not (flags["detach"] or flags["dry_run"]):
        check_restored(client, plan)


def carry_out(
    client: Client,
    plan: DeploymentPlan,
    state: State,
    flags: Mapping[str, Any],
    claims: Iterable[Any] = (),
    *,
    work: CommandRecord | None = None,
    result: CommandResult | None = None,
) -> None:
    """Executes a deployment plan and waits for its services, or previews it for --dry-run.

    Warns of losses first. A command that has the flag --allow-data-loss refuses data loss unless it is given.
    `flags` are the command's flags; `claims` the names of new volumes with their nodes. `work` begins
    with the first change, and is finished with the last. `result` is filled in. Raises SwarmletError, and
    CliError for services that do not run.
    """
    cluster = cluster_of(client)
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
        if not work.client.work_id:
            work.begin()
        cluster = cluster_of(work.client)
    for name, node in claims:
        click.echo(f"Claiming {describe_claimed(name)} for {node.description.hostname}")
        result_of(cluster("claim_volume", name=name, node=node.id))
    run = _Run(client, plan, cluster, flags, work, result or CommandResult())
    try:
        run.deploy()
    except (CliError, SwarmletError) as error:
        # Each further request would wait for the whole timeout again. Only a rollback is worth that.
        is_lost = isinstance(error, CannotConnect | WaitAborted)
        if is_lost and not (run.undoes and run.failed_ids):
            if run.undoes:
                run.result.not_undone = ["No service had failed until then"]
            raise CliError("\n".join([str(error), *run.result.not_undone])) from None
        lines = [
            str(error),
            *(line for key in run.failed_ids if not is_lost for line in _advice(client, key)),
        ]
        if not run.undoes:
            raise CliError("\n".join([*lines, *run.offer_rollback()])) from None
        click.echo("\n".join(lines), err=True)
        run.result.error = lines[0]
        raise CliError("\n".join(run.undo())) from None


class _Run:
    """Carries out one plan, waits for its services, and undoes it if the flags ask for that."""

    def __init__(
        self,
        client: Client,
        plan: DeploymentPlan,
        cluster: Cluster,
        flags: Mapping[str, Any],
        work: CommandRecord | None,
        result: CommandResult,
    ) -> None:
        self._client, self._plan, self._flags, self._work = client, plan, flags, work
        self.result = result
        self.undoes = bool(flags.get("rollback_on_failure"))
        stack = plan.stack
        self._see = f"stack ps {stack.name}"
        self._rollback = "compose rollback" if stack.is_project else f"stack rollback {stack.name}"
        self._waiting = ServiceWaiter(
            client, flags["wait_timeout"], see=self._see, awaits_start=stack.is_project
        )
        self._progress = _TerminalProgress(client, plan, self._waiting, flags)
        self._deployment = Deployment(
            plan, cluster, self._progress, is_edit=not plan.is_deployment, needs_outcome=self.undoes
        )
        self._is_refused = False
        """Whether the cluster has refused one of the changes."""
        self._has_made_all_changes = False

    @property
    def failed_ids(self) -> list[str]:
        services = self._waiting.services.items()
        return [key for key, pending in services if pending.error or pending.convergence.has_failed]

    def deploy(self) -> None:
        """Raises SwarmletError, and CliError for services that do not run."""
        deployment = self._deployment
        with may_be_left(self._see), self._waiting:
            try:
                self._make_changes()
                if not self._flags["detach"]:
                    self._wait()
                self._waiting.conclude(deployment.refused.values(), quiet=self._flags["quiet"])
            except KeyboardInterrupt:
                if pending_names := [change.spec.name for change in deployment.pending.values()]:
                    word = "deployed" if self._plan.is_deployment else "changed"
                    click.echo(f"Not {word}: {', '.join(pending_names)}. Run the command again")
                    raise click.exceptions.Exit(INTERRUPTED) from None
                raise
            finally:
                self._record()

    def _make_changes(self) -> None:
        refused = self._deployment.refused
        try:
            result_of(self._deployment.run())
        except SwarmletError as error:
            self._is_refused = True
            if self.undoes:
                # What happens to a database depends on the end of its update.
                with suppress(WaitAborted):
                    self._wait()
            earlier = [str(pending.error) for pending in self._waiting.services.values() if pending.error]
            raise CliError("\n".join([*earlier, *refused.values(), str(error)])) from None
        self._has_made_all_changes = not refused
        # A command that may still roll back is not finished, and `status` says so if it dies.
        if self._work is not None and not (refused or self.undoes):
            self._work.finish()

    def _wait(self) -> None:
        if self._deployment.is_unchecked:
            raise WaitAborted(
                f"{CannotAwait()}\nThe change continues in the cluster: see `swarmlet {self._see}`"
            )
        self._progress.wait_for_all()

    def _record(self) -> None:
        """Fills in the result."""
        plan, deployment, result = self._plan, self._deployment, self.result
        result.stack, result.has_other_changes = plan.stack.name, bool(plan.networks or plan.payloads)
        for name in deployment.removed:
            result.services[name] = ServiceResult(is_changed=True, outcome="removed")
        for change in (*plan.services, *plan.other_users):
            is_reached = self._progress.is_followed(change.key)
            reason = deployment.refused.get(change.key, "")
            result.services[change.spec.name] = ServiceResult(
                is_reached and change.starts_rollout, "skipped", reason
            )
        result.record(self._client, self._waiting)

    def _has_changed_service_failed(self, undo: DeploymentPlan | None = None) -> bool:
        """Whether a change was refused, or a service has failed whose update this deployment awaits.

        An update that was under way before counts only if `undo`, the deployment's rollback, covers it, or
        if it is that of a migration, which no rollback covers.
        """
        covered = {change.spec.name for change in (undo or self._plan).services}
        resumed = {
            change.current.id: change.spec.name in covered or runs_once(change.current)
            for change in self._plan.services
            if change.current is not None and change.current.update_status.state in UNFINISHED
        }
        return self._is_refused or any(
            resumed.get(key, self._waiting.services[key].is_changed) for key in self.failed_ids
        )

    def offer_rollback(self) -> Iterator[str]:
        """Yields the command that undoes the failed deployment, if that can help."""
        if self._plan.is_deployment and self._deployment.has_revised:
            with suppress(CliError, SwarmletError):
                undo, _ = result_of(
                    plan_rollback(cluster_of(self._client), self._plan.stack.name, 1, force=True)
                )
                is_at_fault = self._has_changed_service_failed(undo) or not self.failed_ids
                if is_at_fault and any(change.revision for change in undo.services):
                    yield f"To undo this deployment in all services: `swarmlet {self._rollback}`"

    def undo(self) -> list[str]:
        """Rolls the failed deployment back, and returns a sentence for each thing that it has not undone."""
        work, result = self._work, self.result
        assert work is not None
        added = [change.spec.name for change in self._plan.services if change.current is None]
        try:
            # A later command has the stack now. That also fences each of the changes below.
            work.update()
            if not self._has_changed_service_failed():
                result.not_undone = [_NOT_AT_FAULT]
            # Adding a service may be all that an unfinished attempt has left to do.
            elif not (has_release(self._plan) or (added and work.left)):
                result.not_undone = [
                    "This deployment has only added, scaled or restarted services",
                    *(added_note(name) for name in added if result.services[name].is_changed),
                ]
            else:
                self._roll_back(work)
            if result.is_undone or self._has_made_all_changes:
                work.finish()
        except (CliError, SwarmletError) as error:
            result.not_undone.append(f"`swarmlet {self._rollback}` has failed: {error}")
        return result.not_undone

    def _roll_back(self, work: CommandRecord) -> None:
        client, result, failed = self._client, self.result, self._deployment.identity
        plan, state = result_of(
            plan_rollback(cluster_of(client), self._plan.stack.name, 1, force=False, failed=failed)
        )
        if not self._has_changed_service_failed(plan):
            result.not_undone = [_NOT_AT_FAULT]
            return
        _, *notes = plan.warnings
        result.not_undone = [*notes, *_kept_scales(self._plan, state)]
        if not plan.services:
            return
        click.echo(f"Undoing the deployment of {plan.stack.name}")
        flags = {**self._flags, "rollback_on_failure": False, "allow_data_loss": False}
        flags.pop("resolve_image")
        rollback = CommandResult()
        try:
            _roll_back(client, replace(plan, warnings=()), state, flags, work=work, result=rollback)
            _check_restored(client, plan, flags)
        finally:
            result.has_rollback_begun = rollback.is_changed
            for name in (change.spec.name for change in plan.services if change.revision):
                undone = rollback.services.get(name)
                if undone is not None and undone.outcome != "skipped":
                    service = result.services.setdefault(name, ServiceResult())
                    service.outcome = "rolled_back" if undone.outcome == "converged" else undone.outcome
                    service.reason = "\n".join(filter(None, (service.reason, undone.reason)))
        result.is_undone = True


def _kept_scales(plan: DeploymentPlan, after: State) -> Iterator[str]:
    """Yields a note for each service that has been scaled since the plan, which no rollback undoes."""
    for change in plan.services:
        if change.current is not None and (service := after.services.get(change.spec.name)) is not None:
            had, has = (version.spec.mode.replicated.replicas for version in (change.current, service))
            if had != has:
                yield f"service {change.spec.name} keeps its {counted(has, 'replica')}; it had {had}"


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
        is_undone = bool(self._flags.get("rollback_on_failure"))
        self._followed[key] = self._waiting.add(replace(goal, is_undone_on_failure=is_undone))

    def is_followed(self, key: str) -> bool:
        return key in self._followed

    def is_up(self, key: str) -> bool:
        """Whether the service is tracked, and its dependents may start."""
        return key in self._followed and self._followed[key].is_ready_for_dependents

    def has_passed_steps(self, key: str) -> bool:
        return key in self._followed and self._followed[key].convergence.has_passed_steps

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

    def wait_for_all(self) -> None:
        try:
            self._waiting.until_all_are_over(self._draw)
        finally:
            self._display.close()
