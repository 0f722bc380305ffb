"""Talks to an ACME authority (RFC 8555) through certbot's library. Blocks.

The library's own loops run an order from beginning to end. Here every step begins with the order's state at
the authority, so that any leader can take the next one.
"""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

import requests
from acme import challenges, client, crypto_util, errors, messages
from josepy.errors import Error as JoseError
from josepy.jwa import ES256
from josepy.jwk import JWK
from requests.adapters import HTTPAdapter
from requests.utils import DEFAULT_CA_BUNDLE_PATH

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.https.certificates.outside import OrderError, OrderLost, OrderRejected, Progress, RateLimited
from swarmlet.util.authorities import client_context
from swarmlet.util.retry_after import parse_retry_after

TIMEOUT_SECONDS = 30
POLL_SECONDS = 0.5
RATE_LIMIT_SECONDS = 3600.0
"""Where the authority does not say for how long."""
LISTED_ORDERS_MAX = 100
_NONCE_ATTEMPTS = 4


class AcmeSession:
    """Implements `outside.Session`."""

    def __init__(self, settings: pb.ACMEConfig, account_key_pem: bytes, binding_key: str) -> None:
        self._host = urlsplit(settings.directory_url).netloc
        self._key = JWK.load(account_key_pem)
        self._network = _Network(self._key, settings.ca_cert)
        with self._translating_errors(is_about_one_name=False):
            directory = client.ClientV2.get_directory(settings.directory_url, self._network)
            self._client = client.ClientV2(directory, self._network)
            self._orders_url = self._register(settings.email, self._binding(settings.eab_key_id, binding_key))

    def _binding(self, key_id: str, key: str) -> dict[str, Any] | None:
        """The external account binding for a new account. Some authorities accept its key only once."""
        if not (key_id or self._client.external_account_required()) or self._has_account():
            return None
        if not key_id:
            raise OrderRejected(
                f"{self._host} requires an external account binding: "
                'give it to "swarmlet swarm update --acme-eab-kid ID --acme-eab-secret NAME"'
            )
        directory = self._client.directory
        return messages.ExternalAccountBinding.from_data(self._key.public_key(), key_id, key, directory)

    def _has_account(self) -> bool:
        try:
            self._post(
                self._client.directory["newAccount"], messages.NewRegistration(only_return_existing=True)
            )
        except messages.Error as error:
            if error.code in ("accountDoesNotExist", "externalAccountRequired"):
                return False
            raise
        return True

    def _register(self, email: str, binding: dict[str, Any] | None) -> str:
        """Finds or creates the account; returns the URL of its list of orders, if it has one."""
        contact = (f"mailto:{email}",) if email else ()
        registration = messages.NewRegistration(
            contact=contact, terms_of_service_agreed=True, external_account_binding=binding
        )
        # `new_account` raises for an account that exists, and drops that URL.
        response = self._post(self._client.directory["newAccount"], registration)
        url, account = response.headers["Location"], response.json()
        self._network.account = messages.RegistrationResource(uri=url, body=messages.Registration())
        if response.status_code == requests.codes.ok and tuple(account.get("contact") or ()) != contact:
            self._post(url, messages.UpdateRegistration(contact=contact))
        return str(account.get("orders") or "")

    def find_order(self, name: str) -> str:
        # Let's Encrypt has no list. It answers a new order with the unfinished one instead.
        with suppress(OrderLost, OrderRejected), self._translating_errors():
            for url in reversed(self._listed_orders()):
                order = messages.Order.from_json(self._post(url).json())
                is_unfinished = order.status in (messages.STATUS_PENDING, messages.STATUS_READY)
                if is_unfinished and [identifier.value for identifier in order.identifiers] == [name]:
                    return url
        return ""

    def _listed_orders(self) -> list[str]:
        urls: list[str] = []
        page = self._orders_url
        while page and len(urls) < LISTED_ORDERS_MAX:
            response = self._post(page)
            page_urls = response.json().get("orders") or []
            urls += page_urls
            page = response.links.get("next", {}).get("url", "") if page_urls else ""
        return urls[-LISTED_ORDERS_MAX:]

    def new_order(self, name: str, key_pem: bytes) -> str:
        with self._translating_errors():
            return str(self._client.new_order(crypto_util.make_csr(key_pem, [name])).uri)

    def dns_value(self, url: str) -> str:
        """Returns the TXT value for the order's pending DNS challenge; empty if there is none."""
        with self._translating_errors():
            order = messages.Order.from_json(self._post(url).json())
            for authorization_url in order.authorizations if order.status == messages.STATUS_PENDING else ():
                if (challenge := self._unanswered(authorization_url).get(challenges.DNS01)) is not None:
                    return str(challenge.chall.validation(self._key))
        return ""

    def advance(self, url: str, name: str, key_pem: bytes, by_dns: bool) -> Progress:
        """Takes the order's next step: answers its challenge, finalizes it, or downloads the certificate."""
        with self._translating_errors():
            order = messages.Order.from_json(self._post(url).json())
            wait_seconds = self._retry_after() or POLL_SECONDS
            if order.status == messages.STATUS_VALID and order.certificate:
                return Progress(chain_pem=self._post(order.certificate).content)
            if order.status == messages.STATUS_READY:
                csr_pem = crypto_util.make_csr(key_pem, [name])
                self._client.begin_finalization(messages.OrderResource(body=order, uri=url, csr_pem=csr_pem))
            elif order.status != messages.STATUS_PROCESSING:
                for authorization_url in order.authorizations:
                    self._authorize(authorization_url, by_dns)
            if order.status == messages.STATUS_INVALID:
                raise OrderRejected(f"{self._host} has ended the order: {_describe_acme_error(order.error)}")
            return Progress(wait_seconds=max(wait_seconds, self._retry_after() or 0))

    def _authorize(self, url: str, by_dns: bool) -> None:
        """Answers the authorization's DNS or HTTP challenge, unless that is done. Raises OrderRejected."""
        if not (offered := self._unanswered(url)):
            return
        challenge = offered.get(challenges.DNS01 if by_dns else challenges.HTTP01)
        if challenge is None:
            raise OrderRejected(
                f"{self._host} offers no {'DNS' if by_dns else 'HTTP'} challenge for the name"
            )
        # Let's Encrypt keeps a challenge pending while it validates it, and refuses a second answer.
        with suppress(errors.ConflictError):
            self._client.answer_challenge(challenge, challenge.chall.response(self._key))

    def _unanswered(self, url: str) -> dict[type, messages.ChallengeBody]:
        """The challenges of an authorization by their kind; none once one of them has been answered."""
        authorization = messages.Authorization.from_json(self._post(url).json())
        if authorization.status == messages.STATUS_VALID:
            return {}
        if authorization.status != messages.STATUS_PENDING:
            error = next((body.error for body in authorization.challenges if body.error is not None), None)
            raise OrderRejected(f"{self._host} could not verify the name: {_describe_acme_error(error)}")
        if any(body.status != messages.STATUS_PENDING for body in authorization.challenges):
            return {}
        return {type(body.chall): body for body in authorization.challenges}

    def renewal_time(self, chain_pem: bytes) -> tuple[float | None, float]:
        """Returns when the authority suggests renewing, if it does, and when to query it again."""
        with self._translating_errors():
            renew_at, ask_again_at = self._client.renewal_time(chain_pem)
        return None if renew_at is None else renew_at.timestamp(), ask_again_at.timestamp()

    def _post(self, url: str, body: Any = None) -> requests.Response:
        """Sends a signed request. Without a body it only reads (POST-as-GET)."""
        return self._network.post(url, body, new_nonce_url=self._client.directory["newNonce"])

    def _retry_after(self) -> float | None:
        """Returns the seconds that the last response asks to wait; None if it does not say."""
        response = self._network.last_response
        return None if response is None else parse_retry_after(response.headers.get("Retry-After", ""))

    @contextmanager
    def _translating_errors(self, *, is_about_one_name: bool = True) -> Iterator[None]:
        """Turns the libraries' exceptions into OrderErrors."""
        try:
            yield
        except requests.exceptions.SSLError as error:
            raise OrderError(
                f"no TLS connection to {self._host}: {_cause(error)}; "
                'if it has a root of its own, give that to "swarmlet swarm update --acme-ca-cert"'
            ) from error
        except (requests.ConnectionError, requests.Timeout) as error:
            raise OrderError(f"cannot reach {self._host}: {_cause(error)}") from error
        except (
            errors.Error,
            JoseError,
            OSError,
            ValueError,
            LookupError,
            TypeError,
            AttributeError,
        ) as error:
            raise self._error_of_response(error, is_about_one_name) from error

    def _error_of_response(self, error: Exception, is_about_one_name: bool) -> OrderError:
        response = self._network.last_response
        status = 0 if response is None else response.status_code
        code = error.code if isinstance(error, messages.Error) else None
        detail = _describe_acme_error(error) if isinstance(error, messages.Error) else f"HTTP status {status}"
        seconds = self._retry_after()
        if status == 429 or code == "rateLimited" or (status == 503 and seconds is not None):
            return RateLimited(
                f"{self._host} limits the rate: {detail}",
                seconds=RATE_LIMIT_SECONDS if seconds is None else seconds,
                affects_all_names=status == 503 or not is_about_one_name,
            )
        if status >= 500 or code in ("badNonce", "orderNotReady"):
            return OrderError(f"{self._host} has failed: {detail}")
        if status == 404 and is_about_one_name:
            return OrderLost(f"{self._host} does not know the order any more")
        if isinstance(error, messages.Error):
            return OrderRejected(f"{self._host} has refused: {detail}")
        return OrderError(f"{self._host} does not answer as an ACME directory does ({detail}): check its URL")


class _Network(client.ClientNetwork):
    """Keeps the last response: the library's errors have neither its status nor its headers."""

    def __init__(self, key: JWK, roots_pem: str) -> None:
        super().__init__(key, alg=ES256, user_agent=f"swarmlet/{__version__}", timeout=TIMEOUT_SECONDS)
        self.last_response: requests.Response | None = None
        self.session.hooks["response"].append(lambda response, **_: setattr(self, "last_response", response))
        self.session.mount("https://", _TrustingAdapter(roots_pem))

    def post(self, *args: Any, **kwargs: Any) -> requests.Response:
        """Sends a request, and retries on `badNonce`. The library retries only once."""
        for _ in range(_NONCE_ATTEMPTS - 1):
            try:
                return super().post(*args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **kwargs)


class _TrustingAdapter(HTTPAdapter):
    """Trusts additional roots. requests takes roots only from a file, and reads it for every connection."""

    def __init__(self, roots_pem: str) -> None:
        super().__init__()
        self._context = _tls_context(roots_pem)

    def build_connection_pool_key_attributes(self, *args: Any, **kwargs: Any) -> Any:
        """Makes every connection use the adapter's TLS context."""
        host, _ = super().build_connection_pool_key_attributes(*args, **kwargs)
        return host, {"ssl_context": self._context, "cert_reqs": "CERT_REQUIRED"}

    def cert_verify(self, *args: Any, **kwargs: Any) -> None:
        """Does nothing: the TLS context verifies the certificate."""


@lru_cache(maxsize=1)
def _tls_context(roots_pem: str) -> ssl.SSLContext:
    """Builds a context that trusts these roots and the host's, or requests' bundle if the host has none."""
    context = client_context()
    if not context.get_ca_certs():
        context.load_verify_locations(DEFAULT_CA_BUNDLE_PATH)
    if roots_pem:
        context.load_verify_locations(cadata=roots_pem)
    return context


def _describe_acme_error(error: object) -> str:
    if not isinstance(error, messages.Error):
        return "it gave no reason"
    return "; ".join(
        str(problem.detail or problem.description or problem.typ) for problem in error.subproblems or [error]
    )


def _cause(error: BaseException) -> str:
    """The innermost reason, without the layers of requests and urllib3 around it."""
    while (inner := error.__cause__ or error.__context__) is not None:
        error = inner
    return getattr(error, "verify_message", None) or getattr(error, "strerror", None) or str(error)
