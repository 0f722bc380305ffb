"""Who did what: adds authors, audit records and revisions to the leader's transactions.

Nothing here lists operations. A change is recorded as the events that it causes (`event_mapping`); a call
that causes none, by an event made from the operation's name. Of a request, only the name of its object and
its switches are recorded, and of a command only its program: the rest may hold secrets.
"""

import asyncio
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final

import structlog
from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.control.agents import AgentCaller
from swarmlet.control.interface import ControlInterface, Handling, Operation, Stream, Unary
from swarmlet.control.references import find_named
from swarmlet.control.resources.revisions import new_revisions
from swarmlet.control.resources.work import fence
from swarmlet.control.streams.event_mapping import AUTHOR, events_of, is_event
from swarmlet.store.authors import CLIENTS, acting_as, current_author
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import StoredObject, Tables, unwrap
from swarmlet.store.watch import ObjectChange

TEXT_LENGTH_MAX: Final = 400
"""The limit for each string in an audit record. An image's name with its digest is shorter."""
_NAME_FIELDS: Final = ("name", "reference", "id")
_SERVICE_FIELDS: Final = ("service_id", "service")

log = structlog.get_logger(__name__)


@dataclass
class _Call:
    """A mutating control API call that is in progress on the leader."""

    operation: Operation[Any, Any]
    author: pb.Author
    request: Message | None = None
    """For a stream of requests, the first request."""
    event: pb.Event | None = None
    """The audit event to record, if the operation and the request alone say too little."""
    attempts: list[str] = field(default_factory=list)
    """The operation ids of the transactions that carry its record."""
    recording: asyncio.Lock = field(default_factory=asyncio.Lock)
    _is_recorded: bool = False

    def is_recorded(self, store: Store) -> bool:
        """Whether a transaction with the call's audit record has been committed."""
        self._is_recorded |= any(store.operation_index(attempt) is not None for attempt in self.attempts)
        return self._is_recorded

    @contextmanager
    def running(self) -> Iterator[None]:
        """Makes this the current call, and its author the current author, within the block."""
        token = _call.set(self)
        try:
            with acting_as(self.author):
                yield
        finally:
            _call.reset(token)


_call: ContextVar[_Call | None] = ContextVar("call", default=None)


def _call_of(author: pb.Author) -> _Call | None:
    """Returns the current call if `author` made it, else None."""
    call = _call.get()
    return call if call is not None and call.author is author else None


class AuthoredControl(ControlInterface):
    """The leader's `Control`, with every change that it makes recorded for one author."""

    def __init__(self, control: ControlInterface, author: pb.Author) -> None:
        self._control = control
        self._author = author

    def _handler[Q, A](self, operation: Operation[Q, A]) -> Callable[[Q], A]:
        """Returns the method for an operation, wrapped for auditing if the operation changes something."""
        if not operation.is_change:
            return operation.of(self._control)
        handler: Callable[..., Any] = self._stream if operation.is_stream else self._write
        return functools.partial(handler, operation)

    async def _write[R](self, operation: Unary[Any, R], request: Message) -> R:
        """Runs a unary operation as an audited call of the author."""
        with _Call(operation, self._author, request).running():
            return await operation.of(self._control)(request)

    async def _stream[R](self, operation: Stream[Any, R], request: Any) -> AsyncGenerator[R]:
        """Runs a streaming operation as an audited call of the author, and yields its responses."""
        call = _Call(operation, self._author)
        if operation.handling is Handling.DUPLEX:
            request = _saving_first_request(call, request)
        else:
            call.request = request
        responses = operation.of(self._control)(request)
        try:
            while True:
                with call.running():
                    try:
                        response = await anext(responses)
                    except StopAsyncIteration:
                        return
                yield response
        finally:
            with call.running():
                await responses.aclose()


async def _saving_first_request(call: _Call, requests: AsyncIterator[Message]) -> AsyncIterator[Message]:
    async for request in requests:
        if call.request is None:
            call.request = request
        yield request


class AuditedAgents:
    """Implements `AgentCaller`: a call that changes something on a node is recorded before it gets there."""

    def __init__(self, agents: AgentCaller, store: Store) -> None:
        self._agents = agents
        self._store = store

    async def call(
        self,
        node_id: str,
        request: pb.AgentCall,
        inputs: AsyncIterator[pb.ExecInput] | None = None,
        **limits: float,
    ) -> AsyncGenerator[pb.AgentAnswer]:
        """Calls the agent, after writing the current call's audit record if that is still missing."""
        if (call := _call_of(current_author())) is not None:
            # A call may ask many nodes at once.
            async with call.recording:
                if not call.is_recorded(self._store):
                    call.event = self._audit_event(call, node_id, request)
                    await self._store.record()
        async with aclosing(self._agents.call(node_id, request, inputs, **limits)) as responses:
            async for response in responses:
                yield response

    async def connected(self, node_id: str, *, is_patient: bool = False) -> bool:
        return await self._agents.connected(node_id, is_patient=is_patient)

    def _audit_event(self, call: _Call, node_id: str, request: pb.AgentCall) -> pb.Event:
        view = self._store.view
        if (task := view.tasks.get(request.exec.task_id)) is not None:
            return _exec_event(view, task, "".join(request.exec.spec.command[:1]))
        event = _call_event(view, call)
        if request.HasField("volume"):
            event.attributes["node"] = view.hostname(node_id)
        return event


def annotate(store: Store, transaction: Transaction, entry: pb.Transaction) -> None:
    """Adds audit records and service revisions to a transaction's log entry; see `Store.annotate`.

    Raises Superseded if the call belongs to a command that a newer command has superseded.
    """
    view = store.view
    call = _call_of(current_author())
    if call is not None and isinstance(call.request, pb.BeginWorkRequest | pb.UpdateWorkRequest):
        # A command's changes are audited, but not the updates of its command record.
        return
    changed_fields: list[str] = []
    changes = transaction.changes
    for written in changes:
        if written.object.HasField("task"):
            continue
        value = unwrap(written.object)
        author = transaction.author_of(value)
        new = None if written.kind == pb.CHANGE_KIND_DELETE else value
        change = ObjectChange(written.kind, 0, view.table_for(value).get(value.id), new)
        details = {}
        if isinstance(new, pb.Service):
            revisions = new_revisions(view, new, author, call.request if call else None)
            entry.revisions.extend(revisions)
            if revisions and not revisions[-1].HasField("spec"):
                details["revision"] = str(revisions[-1].number)
        elif call and (names := _changed_fields(change.old, new)):
            details["changed"] = " ".join(names)
            changed_fields += names
        for event in _events_of(change):
            event.attributes.update(details)
            _add_record(entry, event, author, call)
    if call is None or call.is_recorded(store):
        return
    # Only a call's first transaction: what the leader has begun on a node, it also completes.
    if work_id := getattr(call.request, "work_id", ""):
        fence(transaction, work_id)
    call.attempts.append(entry.operation_id)
    if call.operation.is_stream or not entry.records:
        services = (write.object.service.id for write in changes if write.object.HasField("service"))
        event = call.event or _call_event(view, call, next(services, ""))
        if changed_fields and event.action == "update":
            event.attributes["changed"] = " ".join(changed_fields)
        _add_record(entry, event, call.author, call)


def record_forced_cluster(view: Tables, entry: pb.Transaction, node_id: str, author: pb.Author) -> None:
    """Adds the audit record to the log entry with which the manager `node_id` continues alone."""
    cluster = view.cluster() or pb.Cluster()
    event = pb.Event(type="cluster", action="force-new-cluster", actor_id=cluster.id)
    event.attributes["name"] = cluster.spec.name
    _add_record(
        entry, event, pb.Author(kind=author.kind, name=author.name, node=view.hostname(node_id)), None
    )


def _events_of(change: ObjectChange) -> list[pb.Event]:
    try:
        return list(events_of(change)) if is_event(change) else []
    except Exception:
        # A defect in the wording must not stop the swarm's changes.
        log.exception("a change cannot be described")
        return []


def _add_record(entry: pb.Transaction, event: pb.Event, author: pb.Author, call: _Call | None) -> None:
    """Appends an audit record to the log entry: the event, with its author, operation and options."""
    event = entry.records.add(event=event, is_by_client=author.kind in CLIENTS).event
    event.author.CopyFrom(author)
    event.attributes[AUTHOR] = f"{author.kind}:{author.name}"
    if author.node:
        event.attributes[f"{AUTHOR}.node"] = author.node
    if call is not None:
        event.attributes["operation"] = call.operation.rpc
        fields = call.request.ListFields() if call.request is not None else []
        if options := [descriptor.name for descriptor, value in fields if value is True]:
            # Such as "promote" or "force".
            event.attributes["options"] = " ".join(options)
    event.actor_id = event.actor_id[:TEXT_LENGTH_MAX]
    event.attributes.update({name: text[:TEXT_LENGTH_MAX] for name, text in event.attributes.items()})


def _call_event(view: Tables, call: _Call, changed_service_id: str = "") -> pb.Event:
    """Returns the audit event of a call.

    `create_access_token` is the action "create" of the type "access_token".
    """
    request = call.request
    if isinstance(request, pb.RecordExecRequest) and (task := view.tasks.get(request.task_id)) is not None:
        return _exec_event(view, task, request.program)
    if isinstance(request, pb.RunTaskRequest):
        return _run_event(view, request)
    action, _, kind = call.operation.name.partition("_")
    if isinstance(request, pb.RecordBackupRequest):
        action, kind = "backup", "cluster"
    # Docker has no events of tasks: what users do with one is an event of its service.
    kind = "service" if kind == "task" else kind
    event = pb.Event(type=kind or "cluster", action=action)
    texts = _string_fields(request)
    name = next(filter(None, map(texts.get, _NAME_FIELDS)), "")
    service = next(
        filter(None, map(texts.get, _SERVICE_FIELDS)), name if kind == "service" else changed_service_id
    )
    event.actor_id = name
    if service:
        with suppress(SwarmletError):
            stored_service = find_named(view.services, service)
            service = stored_service.spec.name
            if kind == "service" or not name:
                event.actor_id, name = stored_service.id, service
        if kind != "service":
            event.attributes["service"] = service
    if event.type == "cluster" and (cluster := view.cluster()) is not None:
        event.actor_id, name = cluster.id, cluster.spec.name
    event.attributes["name"] = name
    return event


def _string_fields(request: Message | None) -> dict[str, str]:
    """Returns the string fields of the request and of its direct submessages, by field name."""
    fields = request.ListFields() if request is not None else []
    inner = [pair for _, value in fields if isinstance(value, Message) for pair in value.ListFields()]
    return {descriptor.name: value for descriptor, value in (*inner, *fields) if isinstance(value, str)}


def _exec_event(view: Tables, task: pb.Task, program: str) -> pb.Event:
    event = pb.Event(type="service", action="exec" if program else "attach", actor_id=task.service_id)
    event.attributes.update(name=task.service_name, task=task.name, node=view.hostname(task.node_id))
    _add_program(event, program)
    return event


def _run_event(view: Tables, request: pb.RunTaskRequest) -> pb.Event:
    """Returns the audit event of `service run`.

    Recorded with the creation of its task, so the service exists, unless the request has a spec.
    """
    if request.HasField("service_spec"):
        service = view.services.by_name(request.service_spec.name) or pb.Service(spec=request.service_spec)
    else:
        service = find_named(view.services, request.reference.partition(".")[0])
    event = pb.Event(
        type="service", action="run", actor_id=service.id, attributes={"name": service.spec.name}
    )
    _add_program(event, next(filter(None, (*request.entrypoint, *request.spec.command)), ""))
    return event


def _add_program(event: pb.Event, program: str) -> None:
    """Records the first word of `program` in the event, unless that word assigns a variable."""
    # A whole command line may have been quoted as one word, with variables before the program.
    word = program.strip().partition(" ")[0]
    if word and "=" not in word:
        event.attributes["program"] = word


def _changed_fields(old: StoredObject | None, new: StoredObject | None) -> list[str]:
    """Returns Docker's names of the settings that differ, without their values."""
    if old is None or new is None:
        return []
    names = _differing_field_names(getattr(old, "spec", None), getattr(new, "spec", None))
    if isinstance(old, pb.Cluster) and isinstance(new, pb.Cluster):
        names += ["JoinTokens"] * (old.join_tokens != new.join_tokens)
        names += ["Recovery"] * (old.recovery != new.recovery)
        names += ["UnlockKey"] * (old.unlock_key != new.unlock_key)
        names += ["Notifications"] * (old.notifications.url != new.notifications.url)
    return names


def _differing_field_names(old: Message | None, new: Message | None) -> list[str]:
    if old is None or new is None:
        return []
    return [f.json_name for f in new.DESCRIPTOR.fields if getattr(old, f.name) != getattr(new, f.name)]
