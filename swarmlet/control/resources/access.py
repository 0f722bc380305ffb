"""Access without an account on a manager: its tokens, and what their holders may do.

Tokens are part of the cluster object, as digests: what a manager stores cannot be used to log in.
Holders of a token use `PermittedControl`.
"""

import re
from collections.abc import Callable
from typing import Final

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, InvalidArgument, NotFound, PermissionDenied
from swarmlet.control.base import ControlBase
from swarmlet.control.interface import ControlInterface, Operation
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.store.authors import LINK, TOKEN
from swarmlet.store.store import Transaction

TOKENS_MAX: Final = 1_000
DIGEST_BYTES: Final = 32
_NAME = re.compile(r"[\w.@+-]{1,64}")


class AccessTokens(ControlBase):
    async def create_access_token(self, request: pb.CreateAccessTokenRequest) -> pb.CreateAccessTokenResponse:
        """Stores an access token. Raises InvalidArgument, or AlreadyExists when the name is taken."""
        token = pb.AccessToken()
        token.CopyFrom(request.token)
        token.created_at.FromDatetime(self.now())
        if not _NAME.fullmatch(token.name):
            raise InvalidArgument(
                f"invalid name {token.name!r}: expected up to 64 letters, digits, and any of . _ @ + -"
            )
        if len(token.digest) != DIGEST_BYTES:
            raise InvalidArgument("the digest of an access token must be a SHA-256")
        if token.role not in pb.AccessRole.values():
            raise InvalidArgument(f"unknown role {token.role}")

        def create(transaction: Transaction) -> None:
            with transaction.edit(require_cluster(transaction.view)) as changed:
                if any(token.name == other_token.name for other_token in changed.access_tokens):
                    raise AlreadyExists(
                        f"there is an access token {token.name} already: "
                        f'choose another name, or run "swarmlet dashboard token rm {token.name}"'
                    )
                if len(changed.access_tokens) >= TOKENS_MAX:
                    raise InvalidArgument(
                        f"there are {TOKENS_MAX} access tokens: remove those that are no longer needed"
                    )
                changed.access_tokens.append(token)

        index = await self._commit(request.operation_id, create)
        return pb.CreateAccessTokenResponse(index=index)

    async def list_access_tokens(self, request: pb.ListAccessTokensRequest) -> pb.ListAccessTokensResponse:
        response = pb.ListAccessTokensResponse(tokens=require_cluster(self.store.view).access_tokens)
        for token in response.tokens:
            token.ClearField("digest")
        return response

    async def get_access_token(self, request: pb.GetAccessTokenRequest) -> pb.GetAccessTokenResponse:
        """Returns the token with this digest. Raises NotFound, also for a token that has expired."""
        for token in require_cluster(self.store.view).access_tokens:
            if token.digest == request.digest and not self._has_expired(token):
                response = pb.GetAccessTokenResponse(token=token)
                response.token.ClearField("digest")
                return response
        raise NotFound("no such access token")

    async def remove_access_token(self, request: pb.RemoveAccessTokenRequest) -> pb.RemoveAccessTokenResponse:
        def remove(transaction: Transaction) -> None:
            with transaction.edit(require_cluster(transaction.view)) as changed:
                others = [token for token in changed.access_tokens if token.name != request.name]
                if len(others) == len(changed.access_tokens):
                    raise NotFound(
                        f'access token {request.name} not found: see "swarmlet dashboard token ls"'
                    )
                del changed.access_tokens[:]
                changed.access_tokens.extend(others)

        index = await self._commit(request.operation_id, remove)
        return pb.RemoveAccessTokenResponse(index=index)

    def _has_expired(self, token: pb.AccessToken) -> bool:
        return token.HasField("expires_at") and token.expires_at.seconds <= self.now().timestamp()


_NOBODYS: Final = frozenset(
    {
        # Their responses give nodes or people access, or unlock managers.
        "get_cluster",
        "update_cluster",
        "get_unlock_key",
        "create_access_token",
        "list_access_tokens",
        "get_access_token",
        "remove_access_token",
        # It uses services' registry logins.
        "resolve_images",
        # Only a daemon knows that it has made a backup.
        "record_backup",
    }
)


class PermittedControl(ControlInterface):
    """Control, limited to what an access token permits; raises PermissionDenied for everything else.

    A viewer may read what commands show: specs, logs, resource usage of tasks. An operator may also
    change services, nodes, networks, secrets and configs. Commands in tasks need `shell` as well.
    """

    def __init__(self, control: ControlInterface, access: pb.AccessToken) -> None:
        self._control = control
        self._access = access

    def _handler[Q, A](self, operation: Operation[Q, A]) -> Callable[[Q], A]:
        """Returns the operation's handler. Raises PermissionDenied if the token does not permit it."""
        if needed := _missing(operation, self._access):
            raise _refusal(self._access, needed)
        return operation.of(self._control)


def author_of(access: pb.AccessToken) -> pb.Author:
    """Returns the author to record for changes made with this access token or login link.

    Only tokens are stored, and have a time of creation; a link has the name of the user who made it.
    """
    return pb.Author(kind=TOKEN if access.HasField("created_at") else LINK, name=access.name)


def require_operator(access: pb.AccessToken) -> None:
    """Raises PermissionDenied unless the role is operator.

    Use it for changes that do not begin with a call of the control API.
    """
    if access.role != pb.ACCESS_ROLE_OPERATOR:
        raise _refusal(access, "an operator")


def _refusal(access: pb.AccessToken, needed: str) -> PermissionDenied:
    """Builds the error that says that the token lacks the permission `needed`."""
    return PermissionDenied(f"{access.name} is not allowed to do this: it requires {needed}")


def _missing[Q, A](operation: Operation[Q, A], access: pb.AccessToken) -> str:
    """Names the permission that the token lacks for the operation; empty if it lacks none."""
    if operation.name in _NOBODYS:
        return "the command line on a manager"
    if operation.name == "exec":
        return "" if access.shell else "the right to a shell"
    return "an operator" if operation.is_change and access.role != pb.ACCESS_ROLE_OPERATOR else ""
