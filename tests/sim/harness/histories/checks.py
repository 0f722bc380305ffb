"""The promises of the manual about one act, whatever happened before it.

The past must not matter, so the expected status, replicas and dip follow from settings and nodes alone.
Only the aims of rollbacks come from `past`.

A check yields a verdict for each case that it applies to: whether the promise was kept, and the details.
Where it asks for less, it names an entry of `exemptions`.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.sim.harness.histories.containers import Container
from tests.sim.harness.histories.exemptions import Exempt
from tests.sim.harness.histories.operator import WAIT_SECONDS
from tests.sim.harness.histories.records import Record, Service, Snapshot
from tests.sim.harness.histories.settings import BAD, MIGRATION, SEED, UPDATE_DELAY_SECONDS, Settings, is_good

NO_NODE_SECONDS = 30
"""How long an update looks for a node before it fails. The wait for its rollback begins then."""
REQUESTS_SECONDS = 1
"""What a command needs besides its waits."""
IDLE_SECONDS = 25
"""Longer than a command watches tasks that run, and then their published ports."""
DAEMON_SECONDS = 30
"""How long a command waits for its daemon without `--timeout`."""
START_SECONDS = 2
"""Longer than a command takes to read the tasks, and a failing container to start."""
type Verdicts = Iterator[tuple[bool, str]]
type Check = Callable[[Record], Verdicts]
CHECKS: list[Check] = []
AWAITED: list[Check] = []
"""The checks that may take some time to hold. An act is over when they do."""


def check(function: Check) -> Check:
    CHECKS.append(function)
    return function


def awaited(function: Check) -> Check:
    AWAITED.append(function)
    return check(function)


def _servers(snapshot: Snapshot) -> list[tuple[str, Service]]:
    return [(key, service) for key, service in snapshot.services.items() if not service.settings.is_job]


def _describe(key: str, service: Service) -> str:
    return f"{key} is {service.settings}, {service.state}, and runs {service.running}"


def _can_converge(record: Record, service: Service, settings: Settings) -> bool:
    """Whether all containers of the service can have these settings by the end of the act."""
    return not record.exempts_any(
        {
            Exempt.PAUSED_UPDATE: service.is_paused,
            Exempt.HELD_CANARIES: service.state == "held",
            Exempt.BAD_IMAGE: not is_good(settings.image),
            Exempt.NO_ROOM: not record.after.has_room(settings),
            Exempt.BUDGET: service.is_rolling,
        }
    )


def _shares_secret(service: Service) -> bool:
    """Whether canaries are held that have the same secret as the others. Another is part of their release."""
    return service.state == "held" and len({container.secret for container in service.running}) == 1


def _budget_may_wait(snapshot: Snapshot, service: Service) -> bool:
    is_short = len(service.serving) < service.settings.replicas or not snapshot.has_room(service.settings)
    return service.settings.has("budget", "no_outage") and is_short


def _runs_its_settings(record: Record, snapshot: Snapshot, service: Service) -> bool:
    settings = service.settings
    return all(
        (container.image, container.secret) == (settings.image, settings.secret)
        for container in service.running
        if not container.was_stopped
        if not record.exempts(
            Exempt.PAUSED_NODE, settings.is_global and container.node not in snapshot.eligible(settings)
        )
    )


def _replicas_min(record: Record, snapshot: Snapshot, key: str) -> int:
    service = snapshot.services[key]
    settings = service.settings
    if record.exempts(Exempt.HELD_CANARIES, service.state == "held"):
        added = [rule for name, rules in record.kept[key] if name == "constraints" for rule in rules]
        settings = replace(
            settings, constraints=(*settings.constraints, *record.good[key].constraints, *added)
        )
    return snapshot.placeable(settings) - len(service.finished_slots(snapshot.time))


# ---- the past does not matter


@awaited
def replicas_are_those_of_a_new_service(record: Record) -> Verdicts:
    after = record.after
    for key, service in _servers(after):
        settings = service.settings
        if record.exempts_any(
            {
                Exempt.PAUSED_UPDATE: service.is_paused,
                Exempt.BAD_IMAGE: not is_good(settings.image),
                Exempt.NEVER_WORKED: not record.has_worked(key),
            }
        ):
            continue
        gives_up = record.exempts(Exempt.GIVES_UP, settings.may_give_up)
        least = 0 if gives_up else _replicas_min(record, after, key)
        most = len(after.nodes) if settings.is_global else settings.replicas
        yield least <= len(service.running) <= most, _describe(key, service)


@awaited
def containers_have_the_settings_of_their_service(record: Record) -> Verdicts:
    for key, service in _servers(record.after):
        if _can_converge(record, service, service.settings):
            yield _runs_its_settings(record, record.after, service), _describe(key, service)
        elif (
            service.state == "held"
            and record.kind == "rotate"
            and _shares_secret(record.before.services[key])
        ):
            eligible = record.after.eligible(service.settings)
            secrets = {container.secret for container in service.running if container.node in eligible}
            yield secrets <= {service.settings.secret}, _describe(key, service)


@awaited
def containers_are_on_allowed_nodes(record: Record) -> Verdicts:
    after = record.after
    for key, service in _servers(after):
        if record.exempts(Exempt.BUDGET, _budget_may_wait(after, service)):
            continue
        # An unfinished update has not brought its own constraints to all containers yet.
        rules = set(service.settings.constraints)
        if not service.is_settled and key in record.good:
            rules &= set(record.good[key].constraints)
        settings = replace(service.settings, constraints=tuple(rules))
        can_move = _can_converge(record, service, settings)
        new = [] if record.exempts(Exempt.DISTURBED, record.is_disturbed) else record.started(service)
        judged = [container for container in service.running if can_move or container in new]
        # A paused node keeps its containers when its labels change, so only an added rule moves them.
        old_rules = record.before.services.get(key, service).settings.constraints
        added = replace(settings, constraints=tuple(rules.difference(old_rules)))
        kept = [
            run
            for run in judged
            if record.exempts(Exempt.PAUSED_NODE, after.is_paused(run.node) and run not in new)
        ]
        is_allowed = all(after.allows(run.node, added if run in kept else settings) for run in judged)
        yield is_allowed, _describe(key, service)


@check
def dip_is_no_deeper_than_for_a_new_service(record: Record) -> Verdicts:
    for key, old, new in record.lasting():
        if not _is_bad_release(record, key):
            yield from _judge_dip(record, key, old, new)


@check
def command_without_an_obstacle_succeeds(record: Record) -> Verdicts:
    if not record.kind or record.exempts(Exempt.DISTURBED, record.is_disturbed):
        return
    is_refused = all(old.revision == new.revision for _, old, new in record.lasting())
    if record.exempts(Exempt.REFUSED_ROLLBACK, record.is_rollback and is_refused and record.may_be_refused):
        return
    if not any(_has_obstacle(record, key) for key in record.aims):
        yield not record.status, record.kind


@check
def other_services_are_left_alone(record: Record) -> Verdicts:
    for key, old in record.before.services.items():
        new = record.after.services.get(key)
        if key in record.aims:
            continue
        if new is None:
            yield False, f"{key} is gone"
        elif old.is_settled:
            is_disturbed = record.exempts(Exempt.DISTURBED, record.is_disturbed)
            may_move = not record.kind or is_disturbed or old.settings.is_job
            is_kept = may_move or set(old.serving) <= set(new.serving)
            allowed = [old.settings]
            if key == MIGRATION and key in record.undone and not old.has_completed:
                allowed.append(replace(old.settings, replicas=0))
            # A global service's release is judged when a node first becomes eligible.
            is_untried = old.settings.is_global and not record.before.placeable(old.settings)
            is_undone = is_untried and old.settings.has("rolls_back") and not is_good(old.settings.image)
            if record.exempts(Exempt.BAD_IMAGE, is_undone):
                allowed.append(record.good[key])
            yield new.settings in allowed and is_kept, f"{_describe(key, new)}; it was {old.settings}"


def _has_obstacle(record: Record, key: str) -> bool:
    """Whether the manual knows a reason for which the act may fail for this service."""
    before = record.before
    old = before.services.get(key)
    aims = record.aims.get(key, [old.settings] if old else [])
    if old and aims:
        is_replaced = all(aim.image != old.settings.image for aim in aims)
        has_gaps = old.settings.may_give_up and len(old.serving) < before.placeable(old.settings)
        holds_broken = record.holds_broken_replicas(key, old) and record.kind != "promote"
        if record.exempts_any(
            {
                Exempt.PAUSED_UPDATE: old.is_paused and not is_replaced,
                Exempt.GIVES_UP: has_gaps and (record.is_rollback or not is_replaced),
                Exempt.NEVER_WORKED: holds_broken and not is_replaced,
                Exempt.BUDGET: _budget_may_wait(before, old),
            }
        ):
            return True
    # A node that is lost during the act does not count, unless it may still run a migration.
    after = replace(record.after, lost=before.lost)
    is_port_taken = before.is_port_blocked or before.has_rival
    return record.exempts_any(
        {
            Exempt.LOST_NODE: record.after.lost and any(aim.has("pre_start") for aim in aims),
            Exempt.OUTAGE: record.has_outage,
            Exempt.MISSING_DEPENDENCY: record.lacks_dependency(key),
            Exempt.BAD_IMAGE: not all(is_good(aim.image) for aim in aims),
            Exempt.NO_ROOM: not all(before.has_room(aim) and after.has_room(aim) for aim in aims),
            Exempt.PORT_TAKEN: is_port_taken and any(aim.has_port for aim in aims),
        }
    )


def _is_bad_release(record: Record, key: str) -> bool:
    return record.has_outage or not all(is_good(aim.image) for aim in record.aims.get(key, ()))


def _judge_dip(record: Record, key: str, old: Service, new: Service) -> Verdicts:
    before, after = record.before, record.after
    if old.settings.is_job or not old.serving:
        return
    good = [container for container in new.containers if is_good(container.image)]
    ended = [container for container in good if before.time <= container.ended_at <= after.time]
    times = [before.time, *(container.ended_at for container in ended)]
    fewest = min(sum(container.runs_at(time) for container in good) for time in times)
    versions = [old.settings, new.settings, *record.aims.get(key, ())]
    wanted = min(snapshot.placeable(settings) for snapshot in (before, after) for settings in versions)
    # Only a budget lets a replica wait for the broken one of a paused update, or for that of a lost node.
    has_no_budget = not old.settings.has("budget", "no_outage")
    leaves_at_once = not record.kind and has_no_budget
    if record.exempts_any(
        {
            Exempt.GIVES_UP: old.settings.may_give_up or old.settings.has("on_failure"),
            Exempt.PAUSED_NODE: old.settings.is_global,
            Exempt.PAUSED_UPDATE: old.is_paused and leaves_at_once,
            Exempt.LOST_NODE: before.lost and old.settings.has("slot_in_hostname") and has_no_budget,
            Exempt.NEVER_WORKED: _replaces_lone_canaries(record, key, old),
        }
    ):
        wanted = min(wanted, len(old.serving))
    staying = old.serving
    is_scaled_down = any(settings.replicas < old.settings.replicas for settings in versions)
    if record.exempts(Exempt.HIGHEST_SLOTS, is_scaled_down and old.settings.has("slot_in_hostname")):
        staying = [run for run in staying if all(run.slot <= settings.replicas for settings in versions)]
    falls_back_badly = not is_good(record.good[key].image) and record.good[key].image != old.settings.image
    if record.exempts(Exempt.NEVER_WORKED, old.is_paused and falls_back_badly):
        # Scaling down keeps the last good revision, even a bad release that has passed for one.
        staying = staying[max(0, old.settings.replicas - new.settings.replicas) :]
    has_passed = old.is_settled and not is_good(old.settings.image)
    if record.exempts(Exempt.PASSES_FOR_GOOD, old.settings.is_global and has_passed):
        # A node that was paused gets the bad release that has passed on the others.
        resumed = after.eligible(old.settings) - before.eligible(old.settings)
        staying = [run for run in staying if run.node not in resumed]
    floor = min(len(staying), wanted - _planned_stops(record, key, old))
    floor -= sum(not container.was_stopped or container.node in after.lost for container in ended)
    yield fewest >= floor, f"{key} fell from {len(old.serving)} to {fewest} replicas, below {floor}"


def _replaces_lone_canaries(record: Record, key: str, old: Service) -> bool:
    """Whether the act replaces the new tasks of a hold or pause, although only those can serve."""
    good = record.good[key]
    if not (old.state == "held" or old.is_paused) or is_good(good.image):
        return False
    if not all(record.after.allows(canary.node, old.settings) for canary in old.serving):
        # A canary that has to leave its node is stopped first, like any other task.
        return True
    aims = record.aims.get(key, ())
    # A broken replica looks like one that works for as long as its container runs.
    seems_to_work = any(container.image == good.image for container in old.running)
    if record.is_rollback:
        # The other replicas need no change if the rollback returns to their revision.
        return seems_to_work or any(aim.release == good.release for aim in aims)
    is_release = record.kind == "restart" or any(
        (aim.release, aim.constraints) != (old.settings.release, old.settings.constraints) for aim in aims
    )
    # A release that paused before it had replaced them has left the canaries of the one before it.
    has_canaries = old.state == "held" or (old.settings.has("canary") and bool(old.serving))
    return bool(aims) and is_release and (has_canaries or seems_to_work)


def _planned_stops(record: Record, key: str, old: Service) -> int:
    """Returns how many replicas the act may stop before their successors run."""
    settings = old.settings
    is_tight = settings.has("one_per_node") or settings.is_global
    # A failed release may be rolled back, and the act may find or resume a rollback.
    is_rollback = {record.is_rollback, record.is_rollback or old.state.startswith("rollback")}
    if record.may_be_undone or record.after.services[key].state.startswith("rollback"):
        is_rollback.add(True)
    overlaps = all(settings.starts_first(is_rollback=kind) for kind in is_rollback) and not is_tight
    is_updated = (key in record.aims and record.kind != "scale") or old.is_rolling
    unconstrained = replace(settings, constraints=())
    drained = sum(not record.after.allows(container.node, unconstrained) for container in old.serving)
    # All but the canaries of a held update have the last good revision, with its constraints.
    held_rules = record.good[key].constraints if old.state == "held" else ()
    placed = replace(settings, constraints=(*settings.constraints, *held_rules))
    misplaced = sum(not record.after.allows(container.node, placed) for container in old.serving) - drained
    # A container that crashes later has replaced its predecessor in either order.
    targets = [*record.aims.get(key, [settings])]
    if record.after.services[key].state.startswith("rollback"):
        targets.append(record.after.services[key].settings)
    crashes = any(target.quality in ("crash", "oom", "sick") for target in targets)
    stops_first = not overlaps or record.exempts(Exempt.PASSES_FOR_GOOD, crashes)
    stops = max(settings.batch(is_rollback=kind) for kind in is_rollback) * (is_updated and stops_first)
    stops += misplaced * (stops_first or settings.has("no_restart"))
    is_interchangeable = settings.replicas > 1 and not settings.has("slot_in_hostname")
    # The failing replica of a paused update takes up a node too, and so does a bad canary.
    has_bad_replica = old.is_paused or (old.state == "held" and not is_good(settings.image))
    is_full = has_bad_replica and settings.has("one_per_node") and not record.after.has_room(settings)
    moves_first = (
        drained
        and (overlaps or is_interchangeable)
        and not record.exempts_any(
            {
                Exempt.GIVES_UP: settings.has("no_restart"),
                Exempt.DISTURBED: record.is_disturbed,
                Exempt.NO_ROOM: is_full,
            }
        )
    )
    return stops + (0 if moves_first else drained)


# ---- status 0 means that the aim is reached


@check
def success_means_the_wanted_settings(record: Record) -> Verdicts:
    if record.has_succeeded and not record.is_rollback:
        for key, aims in record.aims.items():
            service = record.at_exit.services.get(key)
            found = [service.settings] if service else []
            yield found == aims, f"{key} is {[*map(str, found)]}, not {[*map(str, aims)]}"


@check
def success_means_the_wanted_containers(record: Record) -> Verdicts:
    now = record.at_exit
    for key, service in _servers(now) if record.has_succeeded else ():
        if key not in record.aims:
            continue
        settings = service.settings
        has_failures = record.has_outage or record.is_disturbed or not now.has_room(settings)
        if record.exempts_any(
            {
                Exempt.PAUSED_UPDATE: service.is_paused and (record.kind == "scale" or record.accepts_pause),
                Exempt.PASSES_FOR_GOOD: record.may_pass(key, settings),
                Exempt.TOLERANT: settings.has("tolerant") and has_failures,
            }
        ):
            continue
        if service.state == "held":
            is_reached = is_good(settings.image) or record.exempts(
                Exempt.NO_ROOM, not now.placeable(settings)
            )
        else:
            is_reached = _runs_its_settings(record, now, service) and all(
                record.exempts(Exempt.PAUSED_NODE, settings.is_global and now.is_paused(run.node))
                for run in service.running
                if run not in service.serving
            )
        if not record.exempts_any(
            {
                Exempt.NEVER_WORKED: not record.has_worked(key),
                Exempt.DISTURBED: record.is_disturbed,
                Exempt.GIVES_UP: settings.may_give_up,
                Exempt.LOST_NODE: now.lost and settings.has("slot_in_hostname"),
            }
        ):
            replicas_min = _replicas_min(record, now, key)
            if record.exempts(Exempt.HELD_CANARIES, service.state == "held" and not record.started(service)):
                # The canaries needed no new containers, and the wait ends before added replicas start.
                replicas_min = min(replicas_min, len(record.before.services[key].running))
            is_reached &= len(service.running) >= replicas_min
        if not settings.is_global and not settings.replicas:
            is_reached &= not service.running
        yield is_reached, _describe(key, service)


@check
def overtaken_release_fails(record: Record) -> Verdicts:
    if record.overtaken_status is not None:
        yield bool(record.overtaken_status), "status 0"


@check
def success_of_a_restart_means_a_new_container(record: Record) -> Verdicts:
    if record.has_succeeded and record.kind == "restart":
        for key, service in _servers(record.at_exit):
            if key in record.aims and not record.exempts_any(
                {
                    Exempt.DISTURBED: record.is_disturbed,
                    Exempt.NO_ROOM: not record.at_exit.placeable(service.settings),
                }
            ):
                yield bool(record.started(service)), _describe(key, service)


@check
def success_means_completed_jobs(record: Record) -> Verdicts:
    for key, service in record.at_exit.services.items() if record.has_succeeded else ():
        has_work = key == MIGRATION or record.at_exit.placeable(service.settings)
        is_run = key in record.aims and service.settings.has("job", "global_job") and record.kind != "rotate"
        if is_run and not record.exempts(Exempt.NO_ROOM, not has_work):
            yield service.has_completed, _describe(key, service)


@check
def command_fails_while_its_port_is_blocked(record: Record) -> Verdicts:
    if record.before.is_port_blocked and record.kind in ("deploy", "update") and not record.is_detached:
        for key, service in _servers(record.at_exit):
            if key in record.aims and service.settings.has_port and service.serving and service.is_settled:
                yield bool(record.status), _describe(key, service)


# ---- a bad release costs one batch, and a good one is never rolled back


@check
def bad_release_costs_one_batch(record: Record) -> Verdicts:
    for key, old, new in record.lasting():
        # The rollback of a completed update does not wait for its first batch, so a crash comes too late.
        is_unwatched = record.is_rollback and old.state in ("none", "completed")
        is_late = is_unwatched and new.settings.quality in ("crash", "oom", "sick", "exit0")
        may_pass = any(record.may_pass(key, aim) for aim in record.aims.get(key, ()))
        if _is_bad_release(record, key) and not record.exempts_any(
            {
                Exempt.UNWATCHED_ROLLBACK: is_late,
                Exempt.PASSES_FOR_GOOD: may_pass,
                Exempt.TOLERANT: old.settings.has("tolerant"),
            }
        ):
            yield from _judge_dip(record, key, old, new)


@check
def bad_release_leaves_a_renamed_route_served(record: Record) -> Verdicts:
    def is_served(snapshot: Snapshot) -> bool:
        return any(service.serving for service in snapshot.services.values() if service.settings.has("route"))

    removed = [service for key, service in record.before.services.items() if record.aims.get(key) == []]
    is_renamed = record.kind == "deploy" and any(service.serving for service in removed)
    needs_port = any(aim.has_port for aims in record.aims.values() for aim in aims)
    exits_with_0 = any(aim.quality == "exit0" for aims in record.aims.values() for aim in aims)
    if not (is_renamed and (record.status or exits_with_0) and is_served(record.before)):
        return
    if not record.exempts_any({Exempt.ONE_OWNER_PER_PORT: needs_port, Exempt.DISTURBED: record.is_disturbed}):
        yield is_served(record.after), "no service of the route has a good replica"


@check
def good_release_is_not_rolled_back(record: Record) -> Verdicts:
    for key, old, new in record.lasting():
        is_release = record.aims.get(key) and not record.is_rollback and old.revision != new.revision
        if record.exempts(Exempt.UNDONE_DEPLOYMENT, record.may_be_undone and _changed_with_obstacle(record)):
            continue
        if is_release and not (_has_obstacle(record, key) or _is_held_back(record, key)):
            yield not new.is_paused and new.settings in record.aims[key], _describe(key, new)


def _changed_with_obstacle(record: Record) -> list[str]:
    """Returns the services that may fail, and that the act changes or finds in an update."""
    before = record.before.services
    return [
        key
        for key, aims in record.aims.items()
        if key not in before
        or aims != [before[key].settings]
        or not before[key].is_settled
        or key == MIGRATION
        or before[key].revision != record.after.services[key].revision
        if _has_obstacle(record, key) or record.is_disturbed
    ]


@check
def failed_deployment_with_the_flag_is_undone(record: Record) -> Verdicts:
    """A new image that cannot work fails a changed service, so all return to an earlier image."""
    releases = [
        (key, aims[0])
        for key, aims in record.aims.items()
        if aims and key in record.origins
        if aims[0].image != record.before.services[key].settings.image
    ]
    has_cause = any(
        aim.quality in BAD
        and not aim.has("cron")
        and record.before.has_room(aim)
        and not record.lacks_dependency(key)
        and not _is_held_back(record, key)
        for key, aim in releases
    )
    if not (record.may_be_undone and has_cause):
        return
    for key, aim in releases:
        old, new = record.before.services[key], record.after.services[key]
        if old.revision == new.revision:
            # A failed dependency has kept it from being deployed.
            continue
        has_completed = old.finished_slots(record.before.time) and not old.running
        runs_once = key in (MIGRATION, SEED) or aim.has("job", "global_job", "one_shot")
        runs_once |= bool(has_completed) and not (old.settings.has_port or old.settings.has("route"))
        is_refused = record.may_be_refused and new.settings.image == aim.image
        if not (runs_once or record.exempts(Exempt.REFUSED_ROLLBACK, is_refused)):
            yield new.settings.image in {origin.image for origin in record.origins[key]}, _describe(key, new)


@check
def failed_migration_holds_back_its_dependents(record: Record) -> Verdicts:
    for key, old, new in record.lasting():
        if record.kind == "deploy" and _is_held_back(record, key) and old.is_settled:
            yield old.settings.image == new.settings.image, _describe(key, new)


def _is_held_back(record: Record, key: str) -> bool:
    """Whether the service's release is not deployed, because it needs a migration that has not completed."""
    migration = record.after.services.get(MIGRATION)
    return MIGRATION in record.needs.get(key, ()) and migration is not None and not migration.has_completed


# ---- a rollback goes where the list of deployments says


@check
def rollback_reaches_its_target_or_is_refused(record: Record) -> Verdicts:
    for key, old, new in record.lasting() if record.is_rollback else ():
        is_refused = record.status and old.settings == new.settings
        if key not in record.aims or record.exempts(Exempt.REFUSED_ROLLBACK, is_refused):
            continue
        found, targets = new.settings, record.aims[key]
        if record.kind != "rollback_to":
            targets = [_with_kept(target, found, record.kept[key]) for target in targets]
        yield found in targets, f"{key} is {found}, not one of {sorted(set(map(str, targets)))}"


@check
def rollback_ends_the_retries_of_a_failed_migration(record: Record) -> Verdicts:
    for key, old, new in record.lasting() if record.has_succeeded else ():
        if key != MIGRATION or key not in record.undone:
            continue
        has_failed = any(run.exit_code and run.image == old.settings.image for run in old.containers)
        attempts = record.started(new)
        is_starting = any(run.started_at < record.before.time + START_SECONDS for run in attempts)
        may_go_on = old.running or is_starting or old.settings.is_global
        if has_failed and not record.exempts(Exempt.RUNNING_MIGRATION, may_go_on):
            yield not attempts, f"{attempts}"


def _with_kept(target: Settings, found: Settings, kept: set[tuple[str, object]]) -> Settings:
    return replace(target, **{name: value for name, value in kept if getattr(found, name) == value})


# ---- everything ends, and work runs once


@check
def command_ends_within_its_timeout(record: Record) -> Verdicts:
    """The timeout counts from the last progress, for each service that the command waits for in turn."""
    if record.kind:
        starts = [
            run.started_at
            for key, service in record.at_exit.services.items()
            for run in service.containers
            if is_good(run.image) or record.may_pass(key, replace(service.settings, image=run.image))
        ]
        seconds = record.at_exit.time - max([record.before.time, *starts])
        limit = (
            WAIT_SECONDS * (max(1, len(record.aims)) + record.exempts(Exempt.DISTURBED, record.is_disturbed))
            + NO_NODE_SECONDS
            + UPDATE_DELAY_SECONDS
            + REQUESTS_SECONDS
        ) * (1 + record.may_be_undone)
        yield seconds <= limit, f"{seconds:.0f} s without progress"


@check
def command_ends_when_nothing_can_still_happen(record: Record) -> Verdicts:
    """It may wait for a node, for a budget, for the delay between two batches, and for its own daemon."""
    now = record.at_exit
    services = [now.services[key] for key in record.aims if key in now.services]
    if services and not any(_may_wait(record, now, service) for service in services):
        has_delay = any(service.settings.has("delay", "rollback_delay") for service in services)
        began_at = record.wait_began_at or record.before.time
        seconds = min(now.time - began_at, *(service.idle_seconds for service in services))
        # With --rollback-on-failure, it waits for its daemon once more only if a service has failed.
        may_undo = record.may_be_undone and any(_has_obstacle(record, key) for key in record.aims)
        daemon_waits = record.exempts(Exempt.LOST_DAEMON, record.host in now.lost) * (1 + may_undo)
        limit = IDLE_SECONDS + UPDATE_DELAY_SECONDS * has_delay + DAEMON_SECONDS * daemon_waits
        yield seconds <= limit, f"{seconds:.0f} s for nothing"


@awaited
def update_comes_to_an_end(record: Record) -> Verdicts:
    for key, service in record.after.services.items():
        yield not service.is_rolling or _may_wait(record, record.after, service), _describe(key, service)


def _may_wait(record: Record, snapshot: Snapshot, service: Service) -> bool:
    """Whether an update may wait for a node or for its budget."""
    return record.exempts_any(
        {
            Exempt.NO_ROOM: not snapshot.has_room(service.settings),
            Exempt.BUDGET: _budget_may_wait(snapshot, service),
        }
    )


@check
def finished_replica_does_not_run_again(record: Record) -> Verdicts:
    for key, old, new in record.lasting():
        if key not in record.aims and old.is_settled:
            for slot in old.finished_slots(record.after.time):
                runs = [run for run in old.containers if run.slot == slot]
                is_due = old.state == "rollback_completed" and not record.before.has_room(old.settings)
                if record.exempts(
                    Exempt.NO_ROOM, is_due or all(run.image != old.settings.image for run in runs)
                ):
                    continue  # The task of the last release or rollback has waited for a node until now.
                ended_at = max(run.ended_at for run in runs)
                again = [run for run in record.started(new) if run.slot == slot and run.started_at > ended_at]
                yield not again, f"{again}"


@check
def completed_work_does_not_run_again(record: Record) -> Verdicts:
    for key, old, new in record.lasting():
        if new.settings.has("pre_start"):
            steps = [step for step in new.steps if step.has_completed and step not in old.steps]
            is_due = (
                key in record.aims and record.kind in ("deploy", "update", "restart")
            ) or not old.is_settled
            yield len(steps) <= is_due, f"pre_start of {key}: {steps}"
        is_unchanged = key not in record.aims or (record.kind == "deploy" and old.settings == new.settings)
        if new.settings.has("job", "global_job") and (is_unchanged or record.kind == "rotate"):
            latest = [run for run in old.containers if run.task.job_iteration.index == old.job_iteration]
            done = {run.slot for run in latest if run.has_completed}
            if old.has_completed and not record.exempts(
                Exempt.NO_ROOM, not record.before.has_room(old.settings)
            ):
                again = [run for run in record.started(new) if run.slot in done]
                yield not again, f"{again}"


@check
def scheduled_job_runs_only_when_it_is_due(record: Record) -> Verdicts:
    """It is due at every full minute. Tasks come later if they replace others, or if their run goes on."""
    for key, old, new in record.lasting() if record.kind else ():
        if not new.settings.has("cron") or record.exempts_any(
            {
                Exempt.DISTURBED: record.is_disturbed,
                Exempt.BAD_IMAGE: not (is_good(old.settings.image) and is_good(new.settings.image)),
                Exempt.NO_ROOM: not record.before.has_room(old.settings),
            }
        ):
            continue
        for container in record.started(new):
            second = container.task.created_at.seconds % 60
            earlier = (other for other in new.containers if other.started_at < container.started_at - 1)
            goes_on = any(other.ended_at > container.started_at - 3 for other in earlier)
            goes_on = goes_on or _is_retry(container, old)
            yield second < 3 or goes_on, f"{key}: {container} was created {second} s after it was due"


def _is_retry(container: Container, old: Service) -> bool:
    """Whether it repeats a failed attempt of the run that was unfinished before the act."""
    iteration = container.task.job_iteration.index
    has_completed = any(
        run.has_completed and (run.slot, run.task.job_iteration.index) == (container.slot, iteration)
        for run in old.containers
    )
    # An update replaces a retry that waits, and the new task counts no restarts.
    has_failed = container.task.restarts > 0 or container.slot in old.failed_slots
    return has_failed and iteration == old.job_iteration and not has_completed
