"""Configs and secrets: a name, labels, data that never changes, and services that use it.

New data is a new object that takes over the name: a service refers to one object by id, so its earlier
revisions still mean the old data. Anyone who may read the cluster may read the data of configs; no response
ever contains that of secrets.
"""

import hmac
from collections.abc import Iterable
from copy import deepcopy
from datetime import datetime
from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Conflict, FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.ids import id_from
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control import filters
from swarmlet.control.base import ControlBase, cooperatively
from swarmlet.control.references import find_named
from swarmlet.control.resources.service_admission import NewData, Scope, admit
from swarmlet.control.resources.services import store_changed
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.control.validation.other_stacks import other_data_refusal, sharing_stack
from swarmlet.control.validation.secret_config_spec import (
    outside_stack,
    validate_content,
    validate_payload_spec,
    validate_templating,
)
from swarmlet.rules.services.in_use import REMOVED, is_removed
from swarmlet.rules.services.secret_variables import variable_value
from swarmlet.store.in_use import is_in_use
from swarmlet.store.tables import Table, Tables, kind_of
from swarmlet.store.transaction import TRANSACTION_BYTES_MAX, Transaction
from swarmlet.util.plurals import plural

if TYPE_CHECKING:
    from google.protobuf.internal.containers import RepeatedCompositeFieldContainer


_FILTERS = frozenset({"id", "name", "label"})


class Payloads(ControlBase):
    async def list_configs(self, request: pb.ListConfigsRequest) -> pb.ListConfigsResponse:
        response = pb.ListConfigsResponse()
        await self._add_wanted(self.store.view.configs, request.filters, response.configs)
        return response

    async def list_secrets(self, request: pb.ListSecretsRequest) -> pb.ListSecretsResponse:
        response = pb.ListSecretsResponse()
        await self._add_wanted(self.store.view.secrets, request.filters, response.secrets)
        return response

    async def _add_wanted[P: (pb.Config, pb.Secret)](
        self, table: Table[P], conditions: Iterable[pb.Filter], copies: RepeatedCompositeFieldContainer[P]
    ) -> None:
        """Appends to `copies` the current secrets or configs that match the filters, without their data."""
        desired = filters.read_filters(conditions, _FILTERS)
        matches = [
            value
            for value in table
            if not value.replaced_by
            and filters.has_prefix(value.id, desired.get("id", ()))
            and filters.has_prefix(value.spec.name, desired.get("name", ()))
            and filters.has_labels(value.spec.labels, desired.get("label", ()))
        ]
        async for value in cooperatively(matches):
            # One at a time: all data together may be more than the memory holds.
            copy = copies.add()
            copy.CopyFrom(value)
            copy.spec.ClearField("data")
            self._prepare(copy)

    async def get_config(self, request: pb.GetConfigRequest) -> pb.GetConfigResponse:
        payload = self._find_payload(self.store.view.configs, request.reference)
        return pb.GetConfigResponse(config=self._shown(payload))

    async def get_secret(self, request: pb.GetSecretRequest) -> pb.GetSecretResponse:
        payload = self._find_payload(self.store.view.secrets, request.reference)
        has_same_data = hmac.compare_digest(payload.spec.data, request.data)
        return pb.GetSecretResponse(secret=self._shown(payload), has_same_data=has_same_data)

    def _find_payload[P: (pb.Config, pb.Secret)](self, table: Table[P], reference: str) -> P:
        """Finds a secret or config. A removed one is found only if a service was rolled back to it."""
        payload = find_named(table, reference)
        if is_removed(payload) and not self.store.view.services.count(table.kind, payload.id):
            raise NotFound(f"{table.kind} {reference} not found")
        return payload

    async def create_config(self, request: pb.CreateConfigRequest) -> pb.CreateConfigResponse:
        config = pb.Config(spec=request.spec)
        index = await self._create_payload(config, request.operation_id)
        return pb.CreateConfigResponse(config_id=config.id, index=index)

    async def create_secret(self, request: pb.CreateSecretRequest) -> pb.CreateSecretResponse:
        secret = pb.Secret(spec=request.spec)
        index = await self._create_payload(secret, request.operation_id)
        return pb.CreateSecretResponse(secret_id=secret.id, index=index)

    async def _create_payload[P: (pb.Config, pb.Secret)](self, value: P, operation_id: str) -> int:
        """Validates a new secret or config, sets its id, and stores it. Returns the commit index."""
        validate_payload_spec(value.spec)
        operation_id = self._operation_id(operation_id)
        value.id = id_from(kind_of(value), operation_id)

        def create(transaction: Transaction) -> None:
            table = transaction.view.table_of(type(value))
            if table.get(value.id) is not None:
                return
            if table.by_name(value.spec.name) is not None:
                raise AlreadyExists(f"{table.kind} {value.spec.name} already exists")
            transaction.create(value)

        return await self._commit(operation_id, create)

    async def update_config(self, request: pb.UpdateConfigRequest) -> pb.UpdateConfigResponse:
        config, index = await self._update_payload(self.store.view.configs, request.config_id, request)
        users = [user.id for user in self.store.view.services.find("config", config.id)]
        return pb.UpdateConfigResponse(config=self._shown(config), index=index, service_ids=users)

    async def update_secret(self, request: pb.UpdateSecretRequest) -> pb.UpdateSecretResponse:
        secret, index = await self._update_payload(self.store.view.secrets, request.secret_id, request)
        users = [user.id for user in self.store.view.services.find("secret", secret.id)]
        return pb.UpdateSecretResponse(secret=self._shown(secret), index=index, service_ids=users)

    async def _update_payload[P: (pb.Config, pb.Secret)](
        self, table: Table[P], reference: str, request: pb.UpdateConfigRequest | pb.UpdateSecretRequest
    ) -> tuple[P, int]:
        """Updates a secret or config, and returns its latest version and the commit index."""
        operation_id = self._operation_id(request.operation_id)
        new_id = id_from(table.kind, operation_id)

        def update(transaction: Transaction) -> None:
            payload = self._find_payload(table, reference)
            _change(transaction, table, payload, request, self.checks, now=self.now(), new_id=new_id)

        index = await self._commit(operation_id, update)
        return table.get(new_id) or find_named(table, reference), index

    async def remove_config(self, request: pb.RemoveConfigRequest) -> pb.RemoveConfigResponse:
        index = await self._remove_payload(self.store.view.configs, request.config_id, request.operation_id)
        return pb.RemoveConfigResponse(index=index)

    async def remove_secret(self, request: pb.RemoveSecretRequest) -> pb.RemoveSecretResponse:
        index = await self._remove_payload(self.store.view.secrets, request.secret_id, request.operation_id)
        return pb.RemoveSecretResponse(index=index)

    async def _remove_payload[P: (pb.Config, pb.Secret)](
        self, table: Table[P], reference: str, operation_id: str
    ) -> int:
        """Removes a secret or config with all its versions, and returns the commit index.

        As in Docker, that is refused while a service's spec has it. A version that a task or a rollback needs
        only loses its name, and `manager.security.secret_gc` deletes it later.
        """

        def remove(transaction: Transaction) -> None:
            payload = self._find_payload(table, reference)
            name = payload.spec.name
            if table.kind == "secret":
                for check in self.checks.secret_change:
                    check(transaction.view, name, None)
            versions = [payload] if is_removed(payload) else table.find("name", name)
            version_ids = {version.id for version in versions}
            users = [service.spec.name for service in _users(transaction.view, table.kind, version_ids)]
            if table.kind == "secret":
                routed = transaction.view.services.find("password_secret", name)
                users += {service.spec.name for service in routed} - set(users)
            if users:
                raise InvalidArgument(
                    f"{table.kind} '{name}' is in use by the following {plural(len(users), 'service')}: "
                    f"{', '.join(sorted(users))}"
                )
            # Each version that is kept is written again, and may be nearly as large as a transaction.
            transaction.bytes_max = 4 * TRANSACTION_BYTES_MAX
            for version in versions:
                if is_in_use(transaction.view, (table.kind, version.id)):
                    with transaction.edit(version) as removed:
                        removed.replaced_by = REMOVED
                else:
                    transaction.delete(type(version), version.id)

        return await self._commit(operation_id, remove)


def _change[P: (pb.Config, pb.Secret)](
    transaction: Transaction,
    table: Table[P],
    payload: P,
    request: pb.UpdateConfigRequest | pb.UpdateSecretRequest,
    checks: AdmissionChecks,
    *,
    new_id: str,
    now: datetime,
) -> None:
    """Applies an update request to a secret or config.

    New data creates a new version, and the services that use it are updated, unless they are deferred.

    Data and a template driver that the request leaves out stay, but a driver without a name removes the
    present one; labels are always replaced. Raises Conflict when the request's version is not the present
    one, FailedPrecondition when a stack would undo a change made outside it or replace another stack's data,
    or a service may not be updated, and InvalidArgument.
    """
    if payload.version.index != request.version or payload.replaced_by:
        raise Conflict("update out of sequence")
    latest = deepcopy(payload)
    _apply_request(latest.spec, request.spec)
    validate_content(latest.spec)
    if table.kind == "secret":
        for check in checks.secret_change:
            check(transaction.view, latest.spec.name, latest.spec.data)
    has_new_data = latest.spec.data != payload.spec.data
    if request.from_stack:
        stack = request.spec.labels.get(STACK_LABEL, "")
        # Only the client knows the file, and also refuses a `name` that looks like a default one.
        is_named = not payload.spec.name.startswith(f"{stack}_")
        if other_stack := sharing_stack(payload.spec, stack, transaction.view.services, is_named=is_named):
            if _content(latest) != _content(payload):
                raise FailedPrecondition(other_data_refusal(table.kind, payload.spec.name, other_stack))
            return
        if has_new_data and payload.changed_outside_stack and not request.force:
            raise FailedPrecondition(outside_stack(table.kind, payload.spec.name, "changed"))
        latest.changed_outside_stack = False
    elif has_new_data and STACK_LABEL in payload.spec.labels:
        latest.changed_outside_stack = True
    if _content(latest) != _content(payload):
        # The old and new versions are written together, and each may be nearly as large as a transaction.
        transaction.bytes_max = 2 * TRANSACTION_BYTES_MAX
        with transaction.edit(payload) as replaced:
            replaced.replaced_by = latest.id = new_id
        latest.ClearField("version")
        transaction.create(latest)
    elif latest != payload:
        transaction.update(latest)
    if latest.id == new_id or request.spec.data:
        # A service may have been rolled back to a removed namesake.
        versions = (*table.find("name", payload.spec.name), *table.find("replaced", True))
        earlier = {
            version.id
            for version in versions
            if version.spec.name == payload.spec.name and _content(version) != _content(latest)
        }
        for service in _users(transaction.view, table.kind, earlier):
            for reference in service.spec.task_template.container_spec.secrets:
                if reference.env and reference.secret_id in earlier:
                    variable_value(reference, latest.spec.data)
            if _is_deferred(service, request):
                continue
            new_data = NewData(_with_latest(service, table.kind, earlier, latest.id))
            try:
                # The new version is not in the tables yet, and was checked above.
                changed = admit(transaction.view, service, new_data, checks, now, ~Scope.DATA)
                store_changed(transaction, changed)
            except FailedPrecondition as error:
                raise FailedPrecondition(
                    f"service {service.spec.name} uses the {table.kind} and cannot be updated: {error}"
                ) from None


def _content(version: pb.Secret | pb.Config) -> tuple[bytes, pb.Driver]:
    """Returns the data and the template driver of a secret or config."""
    return version.spec.data, version.spec.templating


def _is_deferred(service: pb.Service, request: pb.UpdateConfigRequest | pb.UpdateSecretRequest) -> bool:
    """Whether the caller updates the service itself, together with the rest of its spec."""
    if service.id in request.deferred_service_ids:
        return True
    # Docker's client lists no deferred services, but updates the stack's services next.
    stack = request.spec.labels.get(STACK_LABEL)
    return request.from_stack and stack is not None and service.spec.labels.get(STACK_LABEL) == stack


def _apply_request(spec: pb.ConfigSpec | pb.SecretSpec, requested: pb.ConfigSpec | pb.SecretSpec) -> None:
    """Copies the requested labels, data and template driver into `spec`. Refuses another name."""
    if requested.name not in ("", spec.name):
        raise InvalidArgument(f"{spec.name} cannot be renamed: create another one")
    spec.labels.clear()
    spec.labels.update(requested.labels)
    spec.data = requested.data or spec.data
    if requested.HasField("templating") and requested.templating != spec.templating:
        validate_templating(requested.templating)
        spec.templating.CopyFrom(requested.templating)
    if not spec.templating.name:
        spec.ClearField("templating")


def _users(view: Tables, kind: str, object_ids: Iterable[str]) -> list[pb.Service]:
    """Returns the services that use any of these objects, whose `kind` is "secret" or "config"."""
    users = {user.id: user for object_id in object_ids for user in view.services.find(kind, object_id)}
    return [users[service_id] for service_id in sorted(users)]


def _with_latest(service: pb.Service, kind: str, earlier: set[str], latest_id: str) -> pb.ServiceSpec:
    """The service's spec with the latest version of a secret or config instead of earlier ones."""
    spec = deepcopy(service.spec)
    container = spec.task_template.container_spec
    if kind == "secret":
        for secret in container.secrets:
            secret.secret_id = latest_id if secret.secret_id in earlier else secret.secret_id
    else:
        for config in container.configs:
            config.config_id = latest_id if config.config_id in earlier else config.config_id
    return spec
