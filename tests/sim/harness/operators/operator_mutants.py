"""Mutants of deployments and volumes, each with one fault: they show that the operator's checks can fail.

Each is a context manager, as in `mutants`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from swarmlet.api import pb
from swarmlet.compose import convert
from swarmlet.control.operations import runs
from swarmlet.control.resources import revisions, secrets_configs, services
from swarmlet.convergence.convergence import Convergence
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.results import ConvergenceStatus
from swarmlet.manager.orchestrator import rollout, slot
from swarmlet.manager.preview.losses import writers
from swarmlet.manager.volumes import mover as volume_mover
from swarmlet.stack import deployment, outcomes, preview, rollback
from swarmlet.store import volumes
from swarmlet.store.transaction import Transaction


def data_that_updates_services_at_once() -> object:
    """A stack's new config or secret starts a rollout of its own, with the old image."""
    return mock.patch.object(secrets_configs, "_is_deferred", lambda *_: False)


def dependencies_that_ignore_pre_start() -> object:
    return mock.patch.object(convert, "_has_pre_start", lambda _: False)


def dry_runs_that_ignore_gates() -> object:
    return mock.patch.object(preview, "add_gates", lambda *_: None)


def deployments_that_ignore_orphans() -> object:
    return mock.patch.object(writers, "_excludes", lambda *_: False)


def commands_that_do_not_wait() -> object:
    return mock.patch.object(
        Convergence, "evaluate", lambda self, _: ConvergenceStatus(self.goal.service, is_over=True)
    )


def waits_that_read_the_newest_rollout() -> object:
    return mock.patch.object(Goal, "rollout_in", lambda _, service: service.rollouts[-1].number)


def histories_that_ignore_rollouts() -> object:
    return mock.patch.object(outcomes, "rollout_of_revision", lambda *_: None)


def rollbacks_that_keep_the_new_config() -> object:
    real = services.store_changed

    def store_changed(transaction: Transaction, changed: pb.Service) -> None:
        if changed.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED:
            present = transaction.view.services.get(changed.id).spec.task_template.container_spec
            configs = changed.spec.task_template.container_spec.configs
            del configs[:]
            configs.extend(present.configs)
        real(transaction, changed)

    return mock.patch.object(services, "store_changed", store_changed)


def one_off_tasks_that_may_be_second_writers() -> object:
    return mock.patch.object(runs, "rerun_refusal", lambda *_, **__: "")


def drains_that_stop_tasks_at_once() -> object:
    return mock.patch.object(slot, "_leave", lambda context, old, _: slot.ask_to_stop(context, old, ""))


def updates_that_do_not_watch_their_first_batch() -> object:
    return mock.patch.object(rollout, "_waits_to_pass", lambda *_: [])


def rollbacks_to_the_first_revision() -> object:
    return mock.patch.object(rollback, "number_before", lambda _: 1)


def rollbacks_that_let_migrations_retry() -> object:
    return mock.patch.object(rollback, "plan_migration", lambda *_: (None, ""))


def smoke_tests_that_count_as_deployments() -> object:
    return mock.patch.object(revisions, "_is_one_off", lambda *_: False)


def restarts_that_ignore_the_policy() -> object:
    return mock.patch.object(slot, "may_follow", lambda *_: True)


def stacks_that_reserve_no_names() -> object:
    return mock.patch.object(deployment.Deployment, "_reserve_names", mock.AsyncMock())


@contextmanager
def moves_that_leave_no_mark() -> Iterator[None]:
    with (
        mock.patch.object(volume_mover, "can_mark", lambda _: False),
        mock.patch.object(volumes, "_pending_marks", lambda *_: []),
    ):
        yield
