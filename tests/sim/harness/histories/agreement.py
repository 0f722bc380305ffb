"""Checks that a command, a later wait, the stack's history and `status` tell the same story of a change.

The later commands run as soon as the act's own has ended, and only their output counts.
"""

import json
from collections.abc import AsyncIterator

from tests.sim.harness.histories.exemptions import Exempt
from tests.sim.harness.histories.operator import STACK, WAIT_SECONDS, HistoryOperator
from tests.sim.harness.histories.records import Record, Service
from tests.sim.harness.histories.settings import BAD

WAIT, HISTORY, STATUS = AGREEMENT_CHECKS = (
    "later_wait_agrees_with_the_command",
    "history_agrees_with_the_command",
    "status_agrees_with_the_command",
)
_OUTCOMES_OF_SUCCESS = ("deployed", "held")
_FAILING_WAIT_SECONDS = 10
"""Longer than a wait needs to report a false success."""

type Verdicts = AsyncIterator[tuple[str, bool, str]]


async def agreement(operator: HistoryOperator) -> Verdicts:
    """Yields the name of each check that applies to the last act, whether it holds, and the details."""
    record = operator.record
    services = {key: record.at_exit.services.get(key) for key, aims in record.aims.items() if aims}
    if not (services and all(services.values())) or record.is_detached or record.kind == "remove":
        return
    if record.exempts(Exempt.DISTURBED, record.is_disturbed):
        return
    paused = [key for key, service in services.items() if service.is_paused]
    if record.exempts(Exempt.PAUSED_UPDATE, paused and not record.status):
        # The command has only scaled or labelled the service, and a wait is for the update.
        return
    before = record.before.services
    changed = [
        key for key, new in services.items() if key not in before or before[key].revision != new.revision
    ]
    undone = [
        key for key in changed if not record.is_rollback and services[key].state == "rollback_completed"
    ]
    broken = [key for key in changed if record.status and _cannot_succeed(record, key, services[key])]
    # Any other failure is a refusal, or may pass by itself, as the lack of a node or of a port does.
    failed = list(dict.fromkeys((*paused, *undone, *broken)))
    if record.status and not failed:
        return
    names = [operator.name(key) for key in failed or services]
    seconds = _FAILING_WAIT_SECONDS if failed else WAIT_SECONDS
    for name in names if failed else [" ".join(names)]:
        result = await operator.observe(f"service wait --wait-timeout {seconds}s {name}")
        yield WAIT, bool(result.status) == bool(record.status), f"status {result.status} for {name}"
    # Restarting some services continues the deployment of the same files, whose row covers the others too.
    is_continuation = record.is_partial and all(
        key in before and before[key].settings == services[key].settings for key in changed
    )
    if record.kind == "deploy" and set(changed) & set(failed or services) and not is_continuation:
        rows = (await operator.observe(f"stack history --format json {STACK}")).stdout.splitlines()
        for row in (row for row in map(json.loads, rows) if int(row["Steps"]) == 1):
            yield HISTORY, (row["Outcome"] in _OUTCOMES_OF_SUCCESS) != bool(record.status), row["Outcome"]
    report = (await operator.observe("status --all")).stdout
    for key in paused if record.status else services:
        is_listed = f" of {operator.name(key)} is paused" in report
        yield STATUS, is_listed == bool(record.status), f"{key} is {services[key].state}"


def _cannot_succeed(record: Record, key: str, service: Service) -> bool:
    """Whether the service has failed tasks of a release that no rollout may pass."""
    settings = service.settings
    is_judged = not (settings.has("tolerant", "cron") or service.is_stopped or record.may_pass(key, settings))
    has_failed = bool(service.failed_slots) and service.is_settled and record.at_exit.has_room(settings)
    return settings.quality in BAD and is_judged and has_failed and not record.may_be_undone
