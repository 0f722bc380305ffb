"""Asks a registry for an image's digest and platforms, with the HTTP API of the distribution project.

Reads one manifest and, if it is for a single platform, the configuration that it names. The caller's
credentials are sent only if the registry asks for them, to it or to the token service that it names, and
never to a registry that it redirects to. They are never part of an error.
"""

import base64
import hashlib
import ipaddress
import json
import re
import socket
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit
from urllib.request import getproxies_environment

import requests
import urllib3
from requests.adapters import HTTPAdapter

from swarmlet.api.errors import innermost
from swarmlet.registry.credentials import decode_stored
from swarmlet.registry.endpoints import Endpoint, endpoints
from swarmlet.registry.reference import ImageReference
from swarmlet.util.enginesettings import EngineSettings
from swarmlet.util.retry_after import parse_retry_after

TIMEOUT_SECONDS: Final = 15.0
"""The time limit for all requests of one lookup."""
CONNECT_TIMEOUT_SECONDS: Final = 5.0
"""The time limit for connecting, and for a whole lookup at a mirror: a firewall may drop packets."""
DOCUMENT_BYTES_MAX: Final = 4 << 20

_ACCEPT = ", ".join(
    (
        "application/vnd.docker.distribution.manifest.list.v2+json",
        "application/vnd.oci.image.index.v1+json",
        "application/vnd.docker.distribution.manifest.v2+json",
        "application/vnd.oci.image.manifest.v1+json",
    )
)
_CHALLENGE_WORD = re.compile(r"""([^\s,="]+)(?:\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]+)))?""")
_NO_TLS = re.compile("WRONG_VERSION_NUMBER|record layer failure")
_TOKEN = re.compile(r"[!-~]+")
_CHUNK_BYTES = 1 << 16

# A registry without a valid certificate was configured as such.
urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)


class RegistryError(Exception):
    """The reason why a registry gave no answer about an image."""


class RegistryUnreachable(RegistryError):
    """The registry cannot be reached, whatever the image."""


class RegistryDenied(RegistryError):
    """The registry denies access. Other credentials may help."""


class RateLimited(RegistryError):
    """The registry asks for fewer requests. `retry_seconds` is 0 unless it says for how long."""

    def __init__(self, message: str, retry_seconds: float = 0.0) -> None:
        super().__init__(message)
        self.retry_seconds = retry_seconds


@dataclass(frozen=True)
class Image:
    digest: str
    platforms: tuple[tuple[str, str], ...]
    """Pairs of operating system and architecture, as the registry names them; may be empty."""
    media_type: str = ""
    size_bytes: int = 0
    """The size of the manifest that the digest identifies."""


@dataclass(frozen=True)
class Credentials:
    username: str = ""
    password: str = field(default="", repr=False)
    identity_token: str = field(default="", repr=False)
    """What `docker login` keeps in the place of a password where the registry gives one."""
    registry_token: str = field(default="", repr=False)
    """A bearer token for the registry itself: no token service is needed."""

    @classmethod
    def from_header(cls, auth: bytes) -> Credentials:
        """Parses the value of X-Registry-Auth, which may be empty."""
        values = decode_stored(auth)
        keys = ("username", "password", "identitytoken", "registrytoken")
        return cls(*(str(values.get(key) or "") for key in keys))

    def basic(self) -> str:
        """Returns the Authorization header for Basic authentication; empty without a username."""
        pair = f"{self.username}:{self.password}".encode()
        return f"Basic {base64.b64encode(pair).decode()}" if self.username else ""


NOBODY: Final = Credentials()


def look_up(
    reference: ImageReference,
    credentials: Credentials = NOBODY,
    *,
    seconds_max: float = TIMEOUT_SECONDS,
    known_digest: str = "",
) -> Image:
    """Queries the registry for the image's current digest and platforms. Raises RegistryError.

    If the image still has the `known_digest`, only that is returned: registries count this as no pull.
    """
    if reference.is_image_id():
        raise RegistryError("no registry knows an image by its id")
    deadline = time.monotonic() + seconds_max
    failures: list[RegistryError] = []
    for endpoint in endpoints(reference.host):
        try:
            return _request_endpoint(endpoint, reference, credentials, deadline, known_digest)
        except RegistryError as error:
            failures.append(error)
            # Without TLS there may be an answer.
            if not (endpoint.is_mirror or isinstance(error.__cause__, requests.ConnectionError)):
                break
    # That a plain-HTTP registry speaks no TLS is not the reason.
    failures = [failure for failure in failures if not _NO_TLS.search(str(failure))] or failures
    is_unreachable = all(isinstance(failure, RegistryUnreachable) for failure in failures)
    text = "; ".join(dict.fromkeys(map(str, failures)))
    last = failures[-1]
    if isinstance(last, RateLimited):
        raise RateLimited(text, last.retry_seconds)
    if isinstance(last, RegistryDenied):
        raise RegistryDenied(text)
    raise (RegistryUnreachable if is_unreachable else RegistryError)(text)


def _request_endpoint(
    endpoint: Endpoint,
    reference: ImageReference,
    credentials: Credentials,
    deadline: float,
    known_digest: str,
) -> Image:
    """Looks the image up at one registry endpoint or mirror. `known_digest` is the known digest, if any."""
    name = reference.host
    if endpoint.is_mirror:
        name = f"the mirror {endpoint.url}"
        deadline = min(deadline, time.monotonic() + CONNECT_TIMEOUT_SECONDS)
        if endpoint.url.startswith("http://"):
            credentials = NOBODY  # Never send Docker Hub's credentials in the clear.
    try:
        with _session_with(_EndpointAdapter(endpoint)) as session:
            registry = _Registry(session, endpoint, name, reference, credentials, deadline)
            return (
                Image(known_digest, ())
                if known_digest and registry.digest() == known_digest
                else registry.image()
            )
    except requests.ConnectionError as error:
        raise RegistryUnreachable(f"cannot connect to {name}: {innermost(error)}") from error
    except requests.exceptions.InvalidURL, urllib3.exceptions.LocationValueError:
        # Without the address, which may have a password.
        raise RegistryError(f"the address of the proxy or token service for {name} is invalid") from None
    except requests.RequestException as error:
        raise RegistryUnreachable(f"{name} does not answer: {innermost(error)}") from None
    except OSError as error:
        raise RegistryError(f"cannot read what certifies {name}: {error}") from None


def _session_with(adapter: HTTPAdapter) -> requests.Session:
    """Returns a session that sends all requests through the adapter."""
    session = requests.Session()
    session.mount("https://", adapter)
    session.mount("http://", adapter)
    return session


class _EndpointAdapter(HTTPAdapter):
    """Connects only to the endpoint's addresses, and trusts the engine's authorities, not the library's."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._tls = endpoint.tls()
        super().__init__()

    def init_poolmanager(self, *args: Any, **options: Any) -> None:
        super().init_poolmanager(*args, ssl_context=self._tls, **options)
        if self._endpoint.addresses:
            pools = self.poolmanager.pool_classes_by_scheme
            pinned = {scheme: _pinned_pool(pool, self._endpoint) for scheme, pool in pools.items()}
            self.poolmanager.pool_classes_by_scheme = pinned

    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        """Sends the request; to loopback without a proxy, which would resolve the name by itself."""
        is_own = urlsplit(request.url or "").hostname == urlsplit(self._endpoint.url).hostname
        if is_own and any(address.is_loopback for address in self._endpoint.addresses):
            options["proxies"] = {}
        return super().send(request, *args, **options)

    def proxy_manager_for(self, proxy: str, **options: Any) -> Any:
        return super().proxy_manager_for(proxy, ssl_context=self._tls, **options)

    def cert_verify(self, conn: Any, url: Any, verify: Any, cert: Any) -> None:
        """Does nothing: the base class would add the library's own certificate authorities."""


class _LoginAdapter(HTTPAdapter):
    """Sends the login of a registry on loopback. Its exemption from TLS does not extend to other hosts."""

    def __init__(self, registry: Endpoint, name: str) -> None:
        self._registry = registry
        self._name = name
        super().__init__()

    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        """Sends the request, also a redirected one, as it would be sent to a registry at its host."""
        url = urlsplit(request.url or "")
        host = url.netloc.rpartition("@")[2]
        if url.hostname == urlsplit(self._registry.url).hostname:
            allowed = [self._registry]
        else:
            allowed = [
                candidate for candidate in endpoints(host) if candidate.url == f"{url.scheme}://{host}"
            ]
        reason = "it uses plain HTTP"
        for endpoint in allowed:
            try:
                with closing(_EndpointAdapter(endpoint)) as adapter:
                    return adapter.send(request, *args, **options | {"verify": endpoint.verify})
            except requests.exceptions.SSLError as error:
                reason = str(innermost(error))
        raise RegistryError(
            f"the token service {host} of {self._name} gets no login without verified TLS ({reason}): "
            f'give it a trusted certificate, or add {host} to the engine\'s "insecure-registries"'
        )


def _pinned_pool(pool: Any, endpoint: Endpoint) -> type:
    """Returns a subclass of urllib3's pool that does not resolve the endpoint's name again."""

    def connect(connection: Any) -> Any:
        if connection.host != (urlsplit(endpoint.url).hostname or "").rstrip("."):
            return pool.ConnectionCls._new_conn(connection)
        *others, last = ((str(address), connection.port) for address in endpoint.addresses)
        for address in others:
            with suppress(OSError):
                return socket.create_connection(address, connection.timeout)
        try:
            return socket.create_connection(last, connection.timeout)
        except OSError as error:
            raise urllib3.exceptions.NewConnectionError(connection, str(error)) from error

    pinned = type("PinnedConnection", (pool.ConnectionCls,), {"_new_conn": connect})
    return type("PinnedPool", (pool,), {"ConnectionCls": pinned})


@dataclass
class _Registry:
    _session: requests.Session
    _endpoint: Endpoint
    _name: str
    """The registry's name in error messages."""
    _reference: ImageReference
    _credentials: Credentials
    _deadline: float
    _authorization: str = ""

    @property
    def _manifest_path(self) -> str:
        return f"manifests/{self._reference.digest or self._reference.with_tag().tag}"

    def digest(self) -> str:
        """Returns the manifest's digest from a HEAD request; empty if the registry sends none."""
        return self._request("HEAD", self._manifest_path).headers.get("Docker-Content-Digest", "")

    def image(self) -> Image:
        """Fetches the manifest, and returns the image's digest and platforms."""
        document = self._read(self._manifest_path)
        digest = f"sha256:{hashlib.sha256(document).hexdigest()}"
        if self._reference.digest.startswith("sha256:") and self._reference.digest != digest:
            raise RegistryError(f"{self._name} answers with another image than was asked for")
        manifest = _parse_json_object(document)
        if "manifests" in manifest:
            platforms = [entry.get("platform") for entry in manifest["manifests"]]
        elif "config" in manifest:
            platforms = []
            # As in Docker, the digest suffices. Blobs often come from another server, which may be blocked.
            with suppress(RegistryError, requests.RequestException):
                platforms = [_parse_json_object(self._read(f"blobs/{manifest['config'].get('digest')}"))]
        else:
            raise RegistryError(f"{self._reference} has a manifest of an old kind that engines do not run")
        listed_platforms = (_platform(entry) for entry in platforms if isinstance(entry, dict))
        valid_platforms = tuple(dict.fromkeys(p for p in listed_platforms if "unknown" not in p and any(p)))
        kind = "index" if "manifests" in manifest else "manifest"
        media_type = manifest.get("mediaType") or f"application/vnd.oci.image.{kind}.v1+json"
        return Image(digest, valid_platforms, str(media_type), len(document))

    def _read(self, path: str) -> bytes:
        """Returns the body of a GET for a path in the image's repository."""
        return self._body(self._request("GET", path))

    def _request(self, method: str, path: str) -> requests.Response:
        """Requests a path in the repository, authenticating on a 401. Raises RegistryError unless 200."""
        url = f"{self._endpoint.url}/v2/{self._reference.path}/{path}"
        send = partial(self._send_request, method, headers={"Accept": _ACCEPT})
        response = send(url, self._authorization)
        if response.status_code == 401 and not self._authorization and not self._is_foreign(response):
            self._authorization = self._authorization_for(response)
            response = send(url, self._authorization)
        if response.status_code in (401, 403) and self._is_foreign(response):
            response = self._request_anonymously(method, response)
        if response.status_code in (401, 403):
            raise RegistryDenied(f"{self._name} denies access to {self._reference}")
        if response.status_code == 404:
            raise RegistryError(f"{self._name} has no {self._reference}")
        if response.status_code != 200:
            raise RegistryError(f"{self._name} answers with status {response.status_code}")
        return response

    def _is_foreign(self, response: requests.Response) -> bool:
        """Whether a redirect has led to another host or port, to which no Authorization header follows."""
        return bool(self._session.should_strip_auth(self._endpoint.url, response.url))

    def _request_anonymously(self, method: str, refusal: requests.Response) -> requests.Response:
        """Repeats a request at the registry to which it was redirected, with a token that needs no login.

        Raises RegistryDenied if that is refused.
        """
        host = urlsplit(refusal.url).netloc.rpartition("@")[2]
        if refusal.status_code == 401:
            with suppress(RegistryDenied):
                token = replace(self, _name=host, _credentials=NOBODY)._authorization_for(refusal)
                response = self._send_request(method, refusal.url, token, headers={"Accept": _ACCEPT})
                if response.status_code not in (401, 403):
                    return response
        raise RegistryDenied(
            f"{self._name} redirects to {host}, which denies access to {self._reference}. A login goes only "
            f"to its own registry, so use the image's name at {host}"
        )

    def _authorization_for(self, refusal: requests.Response) -> str:
        """Returns the Authorization header that satisfies its challenge; empty if there is none to give."""
        credentials = self._credentials
        challenges = _challenges(refusal.headers.get("WWW-Authenticate", ""))
        if credentials.registry_token and "bearer" in challenges:
            if not _TOKEN.fullmatch(credentials.registry_token):
                raise RegistryError(f"the token for {self._name} has characters that no token has")
            return f"Bearer {credentials.registry_token}"
        requested = challenges.get("bearer", {})
        realm = requested.pop("realm", "")
        # A token service may use plain HTTP only if the registry does.
        schemes = ("https://", "http://") if self._endpoint.url.startswith("http://") else ("https://",)
        if not realm.startswith(schemes):
            if "basic" in challenges:
                return credentials.basic()
            raise RegistryError(f"{self._name} asks for credentials in a way that is not known")
        requested = {"scope": f"repository:{self._reference.path}:pull", **requested}
        has_login = credentials.username or credentials.identity_token
        if not (has_login and any(address.is_loopback for address in self._endpoint.addresses)):
            return self._request_token(realm, requested)
        with _session_with(_LoginAdapter(self._endpoint, self._name)) as session:
            return replace(self, _session=session)._request_token(realm, requested)

    def _request_token(self, realm: str, requested: Mapping[str, str]) -> str:
        """Returns an Authorization header with a token from the token service at the URL `realm`."""
        credentials = self._credentials
        if credentials.identity_token:
            form = {
                "grant_type": "refresh_token",
                "client_id": "swarmlet",
                "refresh_token": credentials.identity_token,
            }
            response = self._send_request("POST", realm, data={**requested, **form})
        else:
            response = self._send_request("GET", realm, credentials.basic(), params=requested)
        if response.status_code in (401, 403) and not (credentials.username or credentials.identity_token):
            raise RegistryDenied(f"{self._name} denies access to {self._reference} without credentials")
        # OAuth refuses a token that has expired with 400.
        if response.status_code in (401, 403) or (response.status_code == 400 and credentials.identity_token):
            raise RegistryDenied(f"{self._name} does not accept the credentials")
        if response.status_code != 200:
            raise RegistryError(
                f"the token service of {self._name} answers with status {response.status_code}"
            )
        answer = _parse_json_object(self._body(response))
        return f"Bearer {answer.get('token') or answer.get('access_token') or ''}"

    def _send_request(
        self, method: str, url: str, authorization: str = "", **arguments: Any
    ) -> requests.Response:
        """Sends one request. `arguments`: `headers`, `params` or `data`, as for `requests`."""

        def authorize(request: requests.PreparedRequest) -> requests.PreparedRequest:
            if authorization:
                request.headers["Authorization"] = authorization
            return request

        remaining_seconds = self._seconds_left()
        response = self._session.request(
            method,
            url,
            # A function, as without one the library takes credentials from ~/.netrc.
            auth=authorize,
            timeout=(min(CONNECT_TIMEOUT_SECONDS, remaining_seconds), remaining_seconds),
            stream=True,
            proxies=_proxies(url),
            # Passed with each request, as REQUESTS_CA_BUNDLE would replace the session's.
            verify=self._endpoint.verify,
            **arguments,
        )
        if response.status_code == 429:
            raise RateLimited(
                f"{self._name} limits the rate of requests (status 429)",
                parse_retry_after(response.headers.get("Retry-After", "")) or 0.0,
            )
        return response

    def _body(self, response: requests.Response) -> bytes:
        """Reads a response's body within the size limit and the deadline."""
        body = b""
        for chunk in response.iter_content(_CHUNK_BYTES):
            body += chunk
            self._seconds_left()
            if len(body) > DOCUMENT_BYTES_MAX:
                raise RegistryError(f"{self._name} answers with more than a manifest can be")
        return body

    def _seconds_left(self) -> float:
        remaining_seconds = self._deadline - time.monotonic()
        if remaining_seconds <= 0:
            raise RegistryUnreachable(f"{self._name} does not answer in time")
        return remaining_seconds


def _proxies(url: str) -> dict[str, str] | None:
    """The proxy for a request, as `requests` takes it: this process's own (None), or else the engine's."""
    address = urlsplit(url)
    host = address.hostname or ""
    # As in Go programs, of which the engine is one.
    with suppress(ValueError):
        if host == "localhost" or ipaddress.ip_address(host).is_loopback:
            return {"no_proxy": host}
    if {address.scheme, "all"} & getproxies_environment().keys():
        return None
    proxies = EngineSettings().proxies()
    exceptions = proxies.get("no", "").replace("*.", ".")
    if address.scheme not in proxies or requests.utils.should_bypass_proxies(url, exceptions):
        return None
    return {address.scheme: proxies[address.scheme]}


def _challenges(header: str) -> dict[str, dict[str, str]]:
    """The parameters of each scheme in a WWW-Authenticate, which may offer several."""
    parameters_by_scheme: dict[str, dict[str, str]] = {}
    parameters: dict[str, str] = {}
    for word, quoted, plain in _CHALLENGE_WORD.findall(header):
        if quoted or plain:
            parameters[word.lower()] = quoted or plain
        else:
            parameters = parameters_by_scheme.setdefault(word.lower(), {})
    return parameters_by_scheme


def _parse_json_object(document: bytes) -> dict[str, Any]:
    try:
        parsed = json.loads(document)
    except ValueError:
        parsed = None
    if not isinstance(parsed, dict):
        raise RegistryError("the registry answers with something else than a manifest")
    return parsed


def _platform(entry: Mapping[str, Any]) -> tuple[str, str]:
    return str(entry.get("os") or ""), str(entry.get("architecture") or "")
