"""The certificate issuer's interfaces to ACME, DNS and threads. Simulations replace them all."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from swarmlet.api import pb


class OrderError(Exception):
    """The attempt has failed, but the order can be resumed. The text is for users."""


class OrderLost(OrderError):
    """The authority does not know the order any more."""


class OrderRejected(OrderError):
    """The ACME authority has refused the order, and counts that against its limits."""


class DnsChallengeRejected(OrderRejected):
    """The authority has refused the DNS challenge; the HTTP challenge may still pass."""


class RateLimited(OrderError):
    def __init__(self, message: str, *, seconds: float, affects_all_names: bool) -> None:
        super().__init__(message)
        self.seconds = seconds
        self.affects_all_names = affects_all_names


class ProviderError(OrderError):
    """The DNS provider has failed. With `is_sent`, it may have changed the record all the same."""

    def __init__(self, message: str, *, is_sent: bool) -> None:
        super().__init__(message)
        self.is_sent = is_sent


class Progress(NamedTuple):
    chain_pem: bytes = b""
    """Empty until the order is complete."""
    wait_seconds: float = 0


class Session(Protocol):
    """A session of one account with an ACME authority. The methods block, and raise OrderError."""

    def find_order(self, name: str) -> str:
        """The URL of an unfinished order for the name, if the authority lists one; else empty."""

    def new_order(self, name: str, key_pem: bytes) -> str:
        """Places an order for the name, and returns the order's URL."""

    def dns_value(self, url: str) -> str:
        """The value for the record of the order's DNS challenge; empty if none is waiting for an answer."""

    def advance(self, url: str, name: str, key_pem: bytes, by_dns: bool) -> Progress:
        """Takes the next step that the order's state at the authority asks for.

        If that is a challenge, it answers the one for DNS or else the one for HTTP.
        """

    def renewal_time(self, chain_pem: bytes) -> tuple[float | None, float]:
        """Returns when the authority wants the certificate renewed, if it says so, and when to ask again."""


class NameCheck(NamedTuple):
    """The result of checking whether a host name leads to the swarm."""

    problem: str = ""
    """Empty if all its addresses do."""
    may_work: bool = False
    """In spite of the problem: the authority may reach what the leader cannot."""
    addresses: Sequence[str] = ()
    lacks_dns: bool = False
    """Whether the problem is that the name has no address, or the wildcard no DNS provider."""


class NameServer(NamedTuple):
    address: str
    port: int


class DnsProvider(Protocol):
    """Manages the TXT records of challenges. Changes are idempotent, and raise ProviderError.

    `resolver` is as in ACMEConfig.
    """

    async def create(
        self, record: pb.ChallengeRecord, options: Mapping[str, str], resolver: str
    ) -> Sequence[NameServer]:
        """Creates the record, and returns the name servers of its zone."""

    async def delete(self, record: pb.ChallengeRecord, options: Mapping[str, str], resolver: str) -> None:
        """Deletes the record, but not other values of the same name."""

    async def is_served(self, record: pb.ChallengeRecord, server: NameServer) -> bool | None:
        """Whether the server has the record; None if it does not answer for the zone."""


class Blocking(Protocol):
    """Runs a blocking function in a thread."""

    def __call__[T](self, work: Callable[..., T], /, *arguments: Any) -> Awaitable[T]: ...


@dataclass(frozen=True)
class Outside:
    default_directory: str
    """For swarms that have set none. Empty: the swarm's root signs all names."""
    connect: Callable[[pb.ACMEConfig, bytes, str], Session]
    """Opens a session, given the account's key and the key of the external account binding.

    Registers the account if needed. Blocks, and raises OrderError.
    """
    check_name: Callable[[str, str, str, Sequence[str]], Awaitable[NameCheck]]
    """As `name_check.check_name`."""
    in_thread: Blocking
    dns_provider: DnsProvider
