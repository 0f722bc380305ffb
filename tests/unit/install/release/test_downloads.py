"""Downloads from a mirror of the channel and of the index, and from a folder without the internet."""

import functools
import hashlib
import http.server
import socket
import threading
import zipfile

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.install.release import downloads
from swarmlet.install.release.lock import Lock

pytestmark = pytest.mark.integration

PACKAGE, WHEEL = "linux-64/python-1-0.conda", "library-1-py3-none-any.whl"
KINDS = [(downloads.interpreter_files, PACKAGE), (downloads.library_files, WHEEL)]


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    """The directory that a local server offers as the lock's channel, and that pip takes wheels from."""
    directory = tmp_path / "mirror"
    (directory / PACKAGE).parent.mkdir(parents=True)
    (directory / PACKAGE).write_bytes(b"a package")
    with zipfile.ZipFile(directory / WHEEL, "w") as wheel:
        wheel.writestr("library-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: library\nVersion: 1\n")
        wheel.writestr("library-1.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
    digests = [
        {name: hashlib.sha256((directory / name).read_bytes()).hexdigest()} for name in (PACKAGE, WHEEL)
    ]
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=directory)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        lock = Lock("3.15.1", f"http://127.0.0.1:{server.server_port}", *digests)
        monkeypatch.setattr(downloads, "lock_for", lambda _: lock)
        monkeypatch.setenv(downloads.VARIABLE, str(tmp_path / "downloads"))
        monkeypatch.setenv("PIP_NO_INDEX", "1")
        monkeypatch.setenv("PIP_FIND_LINKS", str(directory))
        threading.Thread(target=server.serve_forever).start()
        yield directory
        server.shutdown()


def change_a_byte(path):
    content = bytearray(path.read_bytes())
    content[5] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize(("files_of", "name"), KINDS)
def test_a_file_is_fetched_once(mirror, files_of, name):
    (path,) = files_of("x86_64")
    content = (mirror / name).read_bytes()
    (mirror / name).unlink()

    assert files_of("x86_64") == [path] and path.read_bytes() == content


@pytest.mark.parametrize(("files_of", "name"), KINDS)
def test_a_download_with_a_changed_byte_is_refused_and_not_kept(mirror, tmp_path, files_of, name):
    change_a_byte(mirror / name)

    with pytest.raises(SwarmletError, match=r"(?i)sha-?256"):
        files_of("x86_64")

    assert list((tmp_path / "downloads/x86_64").iterdir()) == []


@pytest.mark.parametrize(("files_of", "name"), KINDS)
def test_a_kept_file_with_a_changed_byte_is_refused_with_advice_that_works(mirror, files_of, name):
    (path,) = files_of("x86_64")
    change_a_byte(path)

    with pytest.raises(SwarmletError, match=f"{path.name} is not the file.*Delete it from {path.parent}"):
        files_of("x86_64")

    path.unlink()
    assert files_of("x86_64") == [path]


@pytest.mark.parametrize(("files_of", "name"), KINDS)
def test_a_failed_download_names_the_way_without_the_internet(mirror, files_of, name):
    (mirror / name).unlink()

    with pytest.raises(SwarmletError, match=r"(?s)cannot download.*set SWARMLET_DOWNLOADS"):
        files_of("x86_64")


def test_a_channel_that_never_responds_ends_the_download(mirror, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        lock = downloads.lock_for("x86_64")._replace(channel=f"http://127.0.0.1:{listener.getsockname()[1]}")
        monkeypatch.setattr(downloads, "lock_for", lambda _: lock)
        monkeypatch.setattr(downloads, "STALL_SECONDS", 0.2)

        with pytest.raises(SwarmletError, match="nothing has arrived"):
            downloads.interpreter_files("x86_64")
