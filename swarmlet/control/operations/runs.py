"""`service run`: a one-off task that lasts as long as its client's call.

The agent starts the task when the call reaches it, and stops it when the call ends, also without a leader.
The leader removes from the store every such task whose call it does not serve: those of clients that have
gone, and those of earlier leaders.
"""

import asyncio
import random
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from copy import deepcopy
from datetime import datetime
from functools import partial

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from swarmlet.api.ids import id_from, new_id
from swarmlet.api.taskstate import UNDEPLOYED_PREFIX, is_occupying, is_terminal, is_to_run
from swarmlet.control.agents import AgentCaller, TransientError
from swarmlet.control.references import find_named, find_node, find_slot
from swarmlet.control.resources.revisions import stored_login
from swarmlet.control.resources.service_admission import check_references
from swarmlet.control.resources.service_networks import resolve_networks
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.control.validation.privileges import check_allowed, check_privileges
from swarmlet.control.validation.service_spec import fill_defaults, validate_service_spec
from swarmlet.rules.data.database_programs import runs_server
from swarmlet.rules.data.storage import Storage, is_on_file_server
from swarmlet.rules.data.volumes import describe_claimed
from swarmlet.rules.data.writers import (
    guarded_mounts,
    own_storages,
    rerun_refusal,
    rerun_warning,
    several_writers_setting,
)
from swarmlet.rules.services.privileges import requested_privileges
from swarmlet.rules.tasks.slot_tasks import slot_order
from swarmlet.store.one_off import one_off_task, override, place
from swarmlet.store.second_writers import SecondWriters, describe_writer
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction
from swarmlet.store.watch import ObjectChange
from swarmlet.util.task_set import first_of

RUNS_MAX = 256
"""At the same time, in the whole swarm."""
NO_NODE_SECONDS = 5.0
STOP_GRACE_PERIOD_NS = 2 * 10**9
"""Short, as nobody waits for it: a container's first process often ignores the stop signal."""
# A shell's exit codes, by what runc says after the program's name in quotes. The engine passes on nothing
# but these words, so Docker's client reads them too, and the process runtime repeats them.
_EXIT_CODES = {
    r'": (executable file not found|stat .*: no such file or directory)': 127,
    r'": (permission denied|is a directory)': 126,
}


class Runs:
    def __init__(
        self,
        store: Store,
        agents: AgentCaller,
        checks: AdmissionChecks,
        *,
        now: Callable[[], datetime],
        rng: random.Random,
    ) -> None:
        self._store = store
        self._agents = agents
        self._checks = checks
        self._now = now
        self._rng = rng
        self._served: set[str] = set()
        """The ids of the tasks whose calls this manager serves."""
        self._call_ended = asyncio.Event()

    async def run(
        self, requests: AsyncIterator[pb.RunTaskRequest], *, own_id: str
    ) -> AsyncGenerator[pb.ExecOutput]:
        """Runs the command in the first request, with the other requests as its input.

        Raises InvalidArgument, NotFound, and FailedPrecondition if the task cannot start or is lost.
        """
        first = await anext(requests, None)
        if first is None or not first.reference:
            raise InvalidArgument("the first request names a service")
        started, created_id = False, ""

        def make_task(view: Tables, task_id: str) -> pb.Task:
            nonlocal created_id
            created_id = task_id
            return self._build_task(view, first, task_id, own_id)

        def check_again(task: pb.Task) -> None:
            # Replicas wait for the task only since it has a node. One may have been assigned before that.
            view = self._store.view
            spec = first.service_spec if first.HasField("service_spec") else SecondWriters(view).spec_of(task)
            _check_only_server(view, first, spec, task)
            if not first.accepts_second_writer:
                _check_single_writer(view, spec, task)

        inputs = (request.input async for request in requests)
        try:
            async with aclosing(self.run_task(make_task, inputs, first.spec, check_again)) as outputs:
                async for output in outputs:
                    started = True
                    yield output
                    task = self._store.view.tasks.get(created_id) if output.HasField("started") else None
                    if task is not None and (
                        warning := _second_writer_warning(self._store.view, first, task)
                    ):
                        yield pb.ExecOutput(stderr=f"WARNING: {warning}\n".encode())
        except FailedPrecondition as error:
            code = None if started else _exit_code_of(error.message)
            if code is None:
                raise
            yield pb.ExecOutput(started=pb.ExecStarted(task_id=created_id))
            yield pb.ExecOutput(stderr=f"{error.message}\n".encode())
            yield pb.ExecOutput(exit_code=code)

    async def run_task(
        self,
        make_task: Callable[[Tables, str], pb.Task],
        inputs: AsyncIterator[pb.ExecInput],
        spec: pb.ExecSpec,
        before_start: Callable[[pb.Task], None] = lambda _: None,
    ) -> AsyncGenerator[pb.ExecOutput]:
        """Runs a task of the kind ONE_OFF_RUN until it ends, or the generator is closed.

        `make_task` gets the state and the task's id; `spec` says which streams are connected. `before_start`
        gets the prepared task, and may raise. Raises FailedPrecondition if the task cannot start or is lost.
        """
        if len(self._served) >= RUNS_MAX:
            raise FailedPrecondition(f"{RUNS_MAX} one-off tasks are running already: try again later")
        task_id = new_id(self._rng)
        self._served.add(task_id)
        try:
            await self._store.update(lambda tx: tx.create(make_task(tx.view, task_id)))
            task = await self._until_prepared(task_id)
            before_start(task)
            async with aclosing(self._connect(task, spec, inputs)) as outputs:
                async for output in outputs:
                    yield output
        finally:
            self._served.discard(task_id)
            self._call_ended.set()

    def _build_task(self, view: Tables, request: pb.RunTaskRequest, task_id: str, own_id: str) -> pb.Task:
        """Builds and places the one-off task for a request, and checks that it may run."""
        has_own_spec = request.HasField("service_spec")
        if has_own_spec:
            service, replica = _with_spec(view, request.service_spec, self._checks), None
        else:
            service, replica = _find(view, request.reference)
        task = one_off_task(view, service, pb.ONE_OFF_RUN, task_id, self._now())
        container, spec = task.spec.container_spec, request.spec
        has_command = bool(spec.command or request.entrypoint)
        step = pb.PreStartStep(
            command=request.entrypoint,
            args=spec.command if has_command else container.args,
            env=spec.env,
            dir=spec.dir,
            user=spec.user,
            privileged=spec.privileged,
        )
        override(container, step)
        check_privileges(view, requested_privileges(container.privileges))
        container.tty, container.open_stdin = spec.tty, spec.stdin
        container.stop_grace_period_ns = STOP_GRACE_PERIOD_NS
        # The output is for the client alone: it may be a whole database.
        task.spec.log_driver.CopyFrom(pb.Driver(name="none"))
        node_id = find_node(view, request.node, own_id=own_id).id if request.node else ""
        if replica is not None:
            task.slot = replica.slot
            node_id = node_id or replica.node_id
        place(view, service, task, node_id)
        _check_only_server(view, request, service.spec, task)
        data = own_storages(service.spec) if request.read_only_data else ()
        for mount in container.mounts:
            mount.read_only |= Storage.of(mount) in data
        return task

    async def _until_prepared(self, task_id: str) -> pb.Task:
        """Waits until the task's node is ready to start it, however long it pulls the image."""
        view, clock = self._store.view, asyncio.get_running_loop().time
        deadline = clock() + NO_NODE_SECONDS

        def is_relevant(change: ObjectChange) -> bool:
            return isinstance(change.current, pb.Node) or change.current.id == task_id

        with self._store.watching(is_relevant) as watcher:
            while True:
                task = view.tasks.get(task_id)
                if task is None or not is_to_run(task.desired_state):
                    raise TransientError("the task was stopped before it started: try again")
                status, node = task.status, view.nodes.get(task.node_id)
                is_assigned = status.state >= pb.TASK_STATE_ASSIGNED
                if status.state == pb.TASK_STATE_READY:
                    return task
                if is_terminal(status.state) or (not is_assigned and status.err and clock() >= deadline):
                    raise FailedPrecondition(f"cannot start {task.name}: {status.err or status.message}")
                if is_assigned and (node is None or node.status.state == pb.NODE_STATE_DOWN):
                    raise TransientError(f"cannot start {task.name}: {view.hostname(task.node_id)} is down")
                await watcher.changed(deadline - clock() if clock() < deadline else None)

    async def _connect(
        self, task: pb.Task, spec: pb.ExecSpec, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.ExecOutput]:
        """Starts the task on its node, forwards `inputs` to it, and yields its output."""
        streams = pb.ExecSpec(tty=spec.tty, stdin=spec.stdin, size=spec.size)
        call = pb.AgentCall(exec=pb.ExecCall(task_id=task.id, spec=streams, start=True))
        try:
            async with aclosing(self._agents.call(task.node_id, call, inputs)) as responses:
                async for response in responses:
                    yield response.exec
        except Unavailable as error:
            hostname = self._store.view.hostname(task.node_id)
            raise TransientError(f"node {hostname} of task {task.name}: {error}") from error

    async def remove_abandoned(self) -> None:
        """Removes one-off tasks whose client has disconnected. Runs on the leader; store errors propagate."""
        tasks = self._store.view.tasks
        with self._store.watching(_is_new_run) as watcher:
            while True:
                self._call_ended.clear()
                abandoned = [
                    task.id
                    for service_id in tasks.index_keys("one_off")
                    for task in tasks.find("one_off", service_id)
                    if task.one_off == pb.ONE_OFF_RUN
                    and task.id not in self._served
                    and task.desired_state < pb.TASK_STATE_REMOVE
                ]
                if not abandoned:
                    await first_of(watcher.next(), self._call_ended.wait())
                    continue
                await self._store.batch(partial(_mark_for_removal, task_id) for task_id in abandoned)


def _with_spec(view: Tables, requested: pb.ServiceSpec, checks: AdmissionChecks) -> pb.Service:
    """Validates the spec like a new service's, and returns a service with it. Nothing is stored."""
    spec = deepcopy(requested)
    fill_defaults(spec)
    validate_service_spec(spec, checks)
    resolve_networks(view, spec)
    check_references(view, spec, checks, pb.ServiceSpec())
    check_allowed(view, spec)
    current = view.services.by_name(spec.name)
    if current is None:
        return pb.Service(id=UNDEPLOYED_PREFIX + id_from("service", spec.name), spec=spec)
    container = spec.task_template.container_spec
    container.pull_auth = container.pull_auth or stored_login(view, current, container.image)
    return pb.Service(id=current.id, spec=spec, spec_version=current.spec_version)


def _find(view: Tables, reference: str) -> tuple[pb.Service, pb.Task | None]:
    """Returns the referenced service and, for a slot reference, that slot's newest assigned task."""
    try:
        return find_named(view.services, reference), None
    except NotFound:
        tasks = [task for task in find_slot(view, reference) or () if task.node_id]
        if not tasks:
            raise NotFound(f"no such service: {reference}") from None
    newest = max(tasks, key=lambda t: (is_to_run(t.desired_state), slot_order(t)))
    return find_named(view.services, newest.service_id), newest


def _check_only_server(view: Tables, request: pb.RunTaskRequest, spec: pb.ServiceSpec, task: pb.Task) -> None:
    """Raises FailedPrecondition if the one-off task would be a second server beside its own service."""
    if request.HasField("service_spec"):
        # The replicas may have other data than this spec. The client has compared them.
        return
    has_command = bool(request.spec.command or request.entrypoint)
    is_checked_by_client = request.read_only_data or request.accepts_second_writer
    if spec.task_template.placement.single_writer and not has_command:
        is_refused = True
    else:
        is_database = bool(spec.backup.database)
        is_server = not has_command or runs_server(task.spec.container_spec, is_database=is_database)
        # A refusal stops no service, so its own replicas count even if the data directory is unknown.
        node_ids = {t.node_id for t in view.tasks.find("service", task.service_id) if is_occupying(t)}
        is_remote = any(is_on_file_server(mount, view.nodes) for mount in guarded_mounts(spec, task.spec))
        is_open = bool(node_ids) if is_remote or not task.node_id else task.node_id in node_ids
        is_refused = is_server and is_open and not is_checked_by_client
    if is_refused and (refusal := rerun_refusal(spec, has_command=has_command)):
        raise FailedPrecondition(refusal)


def _check_single_writer(view: Tables, spec: pb.ServiceSpec, task: pb.Task) -> None:
    """Raises FailedPrecondition if another writer has the data of the prepared task.

    Only by now is the task's node known, and that node has reported the end of the previous run.
    """
    for mount, name, other_writers in SecondWriters(view).of(task):
        for other in filter(is_occupying, other_writers):
            if other.node_id == task.node_id or is_on_file_server(mount, view.nodes, name):
                raise FailedPrecondition(
                    f"{describe_writer(other)} uses {describe_claimed(name)}, and this command would start a "
                    "second server there: stop the first one. If the programs are made to share their files, "
                    f"use {several_writers_setting(spec)}"
                )


def _second_writer_warning(view: Tables, request: pb.RunTaskRequest, task: pb.Task) -> str:
    """Returns a warning if the task repeats the service's command beside one of its other tasks."""
    service = view.services.get(task.service_id)
    if service is None or request.spec.command or request.entrypoint or request.accepts_second_writer:
        return ""
    is_beside = not (request.read_only_data or request.HasField("service_spec")) and any(
        t.node_id == task.node_id and is_occupying(t) for t in view.tasks.find("service", service.id)
    )
    return rerun_warning(service.spec) if is_beside else ""


def _exit_code_of(error: str) -> int | None:
    """Returns the exit code for an error that means that the command cannot be run; else None."""
    return next((code for words, code in _EXIT_CODES.items() if re.search(words, error)), None)


def _is_new_run(change: ObjectChange) -> bool:
    """Whether the change creates a task of `service run`.

    Its client may have gone while it was being stored.
    """
    return change.old is None and isinstance(change.new, pb.Task) and change.new.one_off == pb.ONE_OFF_RUN


def _mark_for_removal(task_id: str, transaction: Transaction) -> None:
    task = transaction.get(pb.Task, task_id)
    if task is not None:
        with transaction.edit(task) as changed:
            changed.desired_state = pb.TASK_STATE_REMOVE
