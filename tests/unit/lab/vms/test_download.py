"""The download of an image, from a server of the test's own."""

import hashlib
import http.server
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.lab.vms import download

IMAGE = b"QFI\xfb" + bytes(range(256)) * 4096
NAME = "debian-13-genericcloud-amd64.qcow2"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requested.append(self.path)
        if self.path.startswith("/latest/") and self.path.endswith(".qcow2"):
            # As Debian's server does.
            self.send_response(302)
            self.send_header("Location", self.path.replace("/latest/", "/mirror/"))
            self.end_headers()
        elif (body := self.server.files.get(self.path)) is None:
            self.send_error(404)
        else:
            start = int(self.headers.get("Range", "bytes=0-")[6:-1]) if self.server.resumes else 0
            body = body[start:]
            self.send_response(206 if start else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body[: self.server.bytes_max])

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(download, "_RETRY_SECONDS", (0, 0, 0))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as made:
        sums = f"{'0' * 128}  other-{NAME}\n{hashlib.sha512(IMAGE).hexdigest()}  {NAME}\n"
        made.files = {f"/mirror/{NAME}": IMAGE, "/latest/SHA512SUMS": sums.encode()}
        made.requested, made.bytes_max, made.resumes = [], None, False
        made.url = f"http://127.0.0.1:{made.server_port}/latest/{NAME}"
        threading.Thread(target=made.serve_forever, args=(0.01,)).start()
        yield made
        made.shutdown()


def test_an_image_is_fetched_once_with_its_progress_shown(server, tmp_path, capsys):
    with ThreadPoolExecutor() as labs:
        files = set(labs.map(lambda _: download.fetch(server.url, tmp_path), range(3)))

    assert [file.read_bytes() for file in files] == [IMAGE]
    assert server.requested == ["/latest/SHA512SUMS", f"/latest/{NAME}", f"/mirror/{NAME}"]
    assert "1.0/1.0 MB" in capsys.readouterr().err


def test_an_ubuntu_style_sha256_checksum_list_is_accepted(server, tmp_path):
    del server.files["/latest/SHA512SUMS"]
    server.files["/latest/SHA256SUMS"] = f"{hashlib.sha256(IMAGE).hexdigest()} *{NAME}\n".encode()

    assert download.fetch(server.url, tmp_path).read_bytes() == IMAGE


@pytest.mark.parametrize(
    ("fault", "error", "message"),
    [
        (lambda s: s.files.update({f"/mirror/{NAME}": IMAGE[:-1] + b"x"}), Unavailable, "does not match its"),
        (lambda s: setattr(s, "bytes_max", 600_000), Unavailable, "the connection broke. Try again"),
        (lambda s: s.files.pop(f"/mirror/{NAME}"), Unavailable, "the server answers 404"),
        (lambda s: s.files.pop("/latest/SHA512SUMS"), FailedPrecondition, "no SHA512SUMS or SHA256SUMS"),
    ],
    ids=["damaged", "cut short", "missing", "without digest"],
)
def test_a_broken_download_leaves_nothing_and_can_be_repeated(server, tmp_path, fault, error, message):
    files = dict(server.files)
    fault(server)

    with pytest.raises(error, match=message):
        download.fetch(server.url, tmp_path)

    assert list(tmp_path.iterdir()) == []
    server.files, server.bytes_max = files, None
    assert download.fetch(server.url, tmp_path).read_bytes() == IMAGE


def test_an_interrupted_download_is_resumed(server, tmp_path):
    server.bytes_max, server.resumes = 600_000, True

    assert download.fetch(server.url, tmp_path).read_bytes() == IMAGE


@pytest.mark.parametrize("first", [IMAGE[::-1], None], ids=["replaced meanwhile", "not on the mirror yet"])
def test_a_download_that_fails_once_is_repeated(server, tmp_path, monkeypatch, first):
    server.files[f"/mirror/{NAME}"], server.resumes = first, True
    mended = SimpleNamespace(sleep=lambda _: server.files.update({f"/mirror/{NAME}": IMAGE}))
    monkeypatch.setattr(download, "time", mended)

    assert download.fetch(server.url, tmp_path).read_bytes() == IMAGE


def test_the_error_for_an_unreachable_server_omits_the_password(server, tmp_path):
    server.shutdown()
    server.server_close()

    with pytest.raises(Unavailable) as raised:
        download.fetch(server.url.replace("//", "//ann:secret@") + "?token=secret", tmp_path)

    assert str(raised.value).startswith(f"cannot download {server.url}: Connection refused. Try again")


def test_ctrl_c_leaves_no_part_of_an_image(server, tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(download.Progress, "advance", interrupt)

    with pytest.raises(KeyboardInterrupt):
        download.fetch(server.url, tmp_path)

    assert list(tmp_path.iterdir()) == []


def test_a_local_image_file_is_used_in_place(tmp_path):
    (tmp_path / NAME).write_bytes(IMAGE)

    assert download.fetch(str(tmp_path / NAME), tmp_path / "cache") == tmp_path / NAME
    with pytest.raises(InvalidArgument, match="neither a file nor"):
        download.fetch(str(tmp_path / "other"), tmp_path / "cache")
