"""The image that machines boot: a file, or a download that is checked and cached. Blocking."""

import hashlib
import os
import re
import sys
import time
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from urllib.parse import unquote, urljoin, urlsplit

import requests
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.util.directory_lock import locked
from swarmlet.util.files import user_cache

# Dated folders are removed after some months.
_DEBIAN = "https://cloud.debian.org/images/cloud/trixie/latest/debian-13-genericcloud-{}.qcow2"
_DEBIAN_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_DIGEST_FILES = {"SHA512SUMS": "sha512", "SHA256SUMS": "sha256"}
_TIMEOUT_SECONDS = 30.0
_RETRY_SECONDS = (1.0, 4.0, 15.0)
_CHUNK_BYTES = 1 << 18
_ADVICE = "Try again, or download the image yourself and give the file with --image."


def debian_url(architecture: str) -> str:
    """The address of Debian's cloud image for QEMU's architecture."""
    return _DEBIAN.format(_DEBIAN_ARCHITECTURES[architecture])


def cache_directory() -> Path:
    return user_cache() / "vms"


def fetch(source: str, cache: Path) -> Path:
    """Returns the file that `source` names. A URL is downloaded into `cache`, unless it is there.

    Raises InvalidArgument, FailedPrecondition or Unavailable, and then leaves nothing in the cache.
    """
    if not source.startswith(("http://", "https://")):
        if not Path(source).is_file():
            raise InvalidArgument(f"--image {source} is neither a file nor an http or https URL")
        return Path(source).resolve()
    try:
        name = PurePosixPath(unquote(urlsplit(source).path)).name
    except ValueError as error:
        raise InvalidArgument(f"--image is not a valid URL: {error}") from error
    cached = cache / f"image-{hashlib.sha256(source.encode()).hexdigest()[:16]}.qcow2"
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with locked(cache):
            if not cached.exists():
                _download_with_retries(source, name, cached)
    except requests.RequestException as error:
        raise Unavailable(f"cannot download {shown(source)}: {_reason(error)}. {_ADVICE}") from error
    except OSError as error:
        raise FailedPrecondition(
            f"cannot keep the image in {cache}: {error.strerror}; XDG_CACHE_HOME chooses another place"
        ) from error
    return cached


def shown(source: str) -> str:
    """The file or URL, without a URL's password or token."""
    return re.sub(r"^(https?://)(?:[^/]*@)?([^?]*).*", r"\1\2", source)


def _download_with_retries(url: str, name: str, cached: Path) -> None:
    partial = cached.with_suffix(".part")
    try:
        for pause_seconds in (*_RETRY_SECONDS, None):
            try:
                _download(url, name, partial)
                partial.replace(cached)
                return
            except (requests.RequestException, Unavailable) as error:
                if pause_seconds is None or not _is_transient(error):
                    raise
                reason = "its digest does not match" if isinstance(error, Unavailable) else _reason(error)
                sys.stderr.write(f"The download has failed: {reason}. Trying again.\n")
                time.sleep(pause_seconds)
    finally:
        partial.unlink(missing_ok=True)


def _is_transient(error: requests.RequestException | Unavailable) -> bool:
    """Whether another attempt may succeed."""
    if isinstance(error, requests.HTTPError) and error.response is not None:
        # Debian's server redirects to mirrors, and one may not have a new image yet.
        return error.response.status_code >= HTTPStatus.INTERNAL_SERVER_ERROR or bool(error.response.history)
    return not isinstance(error, ValueError)  # an invalid URL


def _download(url: str, name: str, partial: Path) -> None:
    """Downloads the image into `partial`, or resumes that, and verifies its published digest."""
    algorithm, published = _published_digest(url, name)
    present = partial.stat().st_size if partial.exists() else 0
    headers = {"Range": f"bytes={present}-"} if present else {}
    columns = (BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    with requests.get(url, headers=headers, stream=True, timeout=_TIMEOUT_SECONDS) as response:
        # Otherwise nothing is missing, or the image has changed: the digest tells which.
        if response.status_code != requests.codes.range_not_satisfiable:
            response.raise_for_status()
            present = present if response.status_code == requests.codes.partial_content else 0
            length = response.headers.get("Content-Length", "")
            total = present + int(length) if length.isdecimal() else None
            with (
                partial.open("ab" if present else "wb") as file,
                Progress("Downloading the image", *columns, console=Console(stderr=True)) as progress,
            ):
                bar = progress.add_task("", total=total, completed=present)
                for chunk in response.iter_content(_CHUNK_BYTES):
                    file.write(chunk)
                    progress.advance(bar, len(chunk))
    with partial.open("a+b") as whole:
        os.fsync(whole.fileno())
        whole.seek(0)
        digest = hashlib.file_digest(whole, algorithm).hexdigest()
    if digest != published:
        partial.unlink()
        raise Unavailable(
            f"the download of {shown(url)} does not match its published digest: it is damaged, "
            f"or a new image has just replaced it. {_ADVICE}"
        )


def _published_digest(url: str, name: str) -> tuple[str, str]:
    """The algorithm and the digest from the list beside the image."""
    for file, algorithm in _DIGEST_FILES.items():
        response = requests.get(urljoin(url, file), timeout=_TIMEOUT_SECONDS)
        if response.status_code == requests.codes.not_found:
            continue
        response.raise_for_status()
        for line in response.text.splitlines():
            digest, _, file_name = line.partition(" ")
            if file_name.strip().removeprefix("*") == name:
                return algorithm, digest.lower()
    raise FailedPrecondition(
        f"cannot check {shown(url)}: no {' or '.join(_DIGEST_FILES)} beside it lists {name}. "
        "Correct the address, or download the image yourself and give the file with --image."
    )


def _reason(error: requests.RequestException) -> str:
    """The cause in a few words: the library's own text lists its internal objects."""
    if error.response is not None:
        return f"the server answers {error.response.status_code} {error.response.reason}"
    if isinstance(error, requests.exceptions.ChunkedEncodingError):
        return "the connection broke"
    if isinstance(error, requests.exceptions.InvalidURL):
        return "that is not a valid URL"
    cause: BaseException = error
    while deeper := cause.__cause__ or cause.__context__:
        cause = deeper
    return getattr(cause, "strerror", None) or str(cause)
