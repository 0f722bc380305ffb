"""The parts of hosts that need neither root nor namespaces: their plan, their images, what is missing."""

import ctypes
import errno
import http.server
import os
import socketserver
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, PermissionDenied, Unavailable
from swarmlet.lab import engines, hosts, images, mounts
from swarmlet.lab.hostinit import Plan, Service


class Engine(socketserver.ThreadingUnixStreamServer):
    """Takes images and remembers them; refuses what is named "bad"."""

    def __init__(self, path: Path) -> None:
        super().__init__(str(path), Requests)
        self.path = path
        self.taken: list[tuple[str, bytes]] = []

    def handle_error(self, request: object, client_address: object) -> None:
        """A client that has heard enough is none."""


class Requests(http.server.BaseHTTPRequestHandler):
    server: Engine

    def do_GET(self) -> None:
        self.answer(b'{"ApiVersion": "1.41"}')

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if "repo=bad" in self.path:
            self.answer(b'{"status":"reading"}\n{"error":"no such thing"}\n')
            return
        self.server.taken.append((self.path, body))
        self.answer(b'{"status":"done"}\n')

    def answer(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def address_string(self) -> str:
        return "client"

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    with Engine(tmp_path / "engine.sock") as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def tar(path: Path, *members: str) -> Path:
    with tarfile.open(path, "w") as archive:
        for member in members:
            archive.addfile(tarfile.TarInfo(member))
    return path


def test_an_engine_gets_every_image_once(engine: Engine, tmp_path: Path) -> None:
    kept, host = tmp_path / "images", tmp_path
    images.keep(tar(tmp_path / "fs.tar", "bin/sh"), "registry:5000/web:2", kept)
    images.keep(tar(tmp_path / "saved.tar", "manifest.json"), "", kept)

    errors = engines.load_missing(engine.path, kept, host)
    errors += engines.load_missing(engine.path, kept, host)

    assert errors == []
    assert [target for target, _ in engine.taken] == [
        "/v1.41/images/create?repo=registry%3A5000%2Fweb&tag=2&fromSrc=-",
        "/v1.41/images/load?quiet=True",
    ]
    assert engine.taken[0][1] == (tmp_path / "fs.tar").read_bytes()


def test_concurrently_loaded_images_each_arrive_once(engine: Engine, tmp_path: Path) -> None:
    names = [f"web:{number}" for number in range(8)]
    file, together = tar(tmp_path / "fs.tar", "bin/sh"), threading.Barrier(len(names))

    def load(name: str) -> list[str]:
        together.wait()
        images.keep(file, name, tmp_path / "images")
        return engines.load_missing(engine.path, tmp_path / "images", tmp_path)

    with ThreadPoolExecutor(len(names)) as commands:
        assert not any(list(commands.map(load, names)))

    assert sorted(target for target, _ in engine.taken) == [
        f"/v1.41/images/create?repo={name.replace(':', '&tag=')}&fromSrc=-" for name in names
    ]


def test_an_image_without_a_tag_defaults_to_latest(engine: Engine, tmp_path: Path) -> None:
    images.keep(tar(tmp_path / "fs.tar", "bin/sh"), "localhost:5000/web", tmp_path / "images")

    engines.load_missing(engine.path, tmp_path / "images", tmp_path)

    assert engine.taken[0][0].endswith("repo=localhost%3A5000%2Fweb&tag=latest&fromSrc=-")


def test_a_refused_image_is_reported_once_and_the_others_are_still_loaded(
    engine: Engine, tmp_path: Path
) -> None:
    file = tar(tmp_path / "fs.tar", "bin/sh")
    images.keep(file, "bad:1", tmp_path / "images")
    images.keep(file, "good:1", tmp_path / "images")

    errors = engines.load_missing(engine.path, tmp_path / "images", tmp_path)

    assert len(errors) == 1
    assert "no such thing" in errors[0]
    assert len(engine.taken) == 1
    assert engines.load_missing(engine.path, tmp_path / "images", tmp_path) == []


def test_a_stopped_engine_is_reported_and_gets_the_image_later(tmp_path: Path) -> None:
    images.keep(tar(tmp_path / "fs.tar", "bin/sh"), "web:1", tmp_path / "images")

    assert len(engines.load_missing(tmp_path / "engine.sock", tmp_path / "images", tmp_path)) == 1
    with Engine(tmp_path / "engine.sock") as server:
        threading.Thread(target=lambda: [server.handle_request() for _ in ("version", "image")]).start()
        assert engines.load_missing(server.path, tmp_path / "images", tmp_path) == []


def test_a_ping_distinguishes_a_running_engine_from_a_missing_one(engine: Engine, tmp_path: Path) -> None:
    assert engines.engine_responds(engine.path)
    assert not engines.engine_responds(tmp_path / "none.sock")


@pytest.mark.parametrize(("member", "name"), [("bin/sh", ""), ("manifest.json", "web:1")])
def test_an_image_has_exactly_one_source_of_its_name(tmp_path: Path, member: str, name: str) -> None:
    with pytest.raises(InvalidArgument, match="--name"):
        images.keep(tar(tmp_path / "image.tar", member), name, tmp_path / "images")


def test_a_file_that_is_not_a_tar_archive_is_refused_as_an_image(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("mine")

    with pytest.raises(InvalidArgument, match="not an image"):
        images.keep(tmp_path / "notes.txt", "web:1", tmp_path / "images")


def test_a_host_plan_survives_a_save_and_load(tmp_path: Path) -> None:
    plan = Plan("manager1", [Service("dockerd", ["dockerd"], "/s", "/l", is_engine=True, images="/i")])

    plan.save(tmp_path)

    assert Plan.load(tmp_path) == plan


@pytest.mark.root
@pytest.mark.parametrize(
    ("number", "is_error"), [(errno.EINVAL, False), (errno.ENOENT, False), (errno.EPERM, True)]
)
def test_unmounting_fails_unless_the_mount_is_already_gone(monkeypatch, number, is_error) -> None:
    unmounted = []

    def umount2(path: bytes, flags: int) -> int:
        unmounted.append(path)
        ctypes.set_errno(number)
        return -1

    monkeypatch.setattr(mounts, "_libc", SimpleNamespace(umount2=umount2))

    with pytest.raises(PermissionError, match="/mnt/data") if is_error else nullcontext():
        mounts.unmount("/mnt/data")

    assert unmounted == [b"/mnt/data"]


def test_a_host_that_does_not_start_says_why(tmp_path: Path) -> None:
    host = hosts.Host("node1", "10.0.0.1", tmp_path, "group")
    log = tmp_path / "host.log"
    log.write_text("the host does not start: no space left\n")
    with subprocess.Popen(["true"]) as process:
        process.wait()
        with pytest.raises(Unavailable, match=r"node1 does not start\n.*no space left"):
            hosts.await_engine(host, process, log)


def test_hosts_are_refused_without_root_or_programs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(PermissionDenied, match="root"):
        hosts.require()

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FailedPrecondition, match=r"apt-get install .*docker\.io.*iproute2"):
        hosts.require()


@pytest.mark.integration
def test_a_host_loses_power_although_its_pid_was_seen_before_as_another_process(monkeypatch) -> None:
    monkeypatch.setattr(hosts, "_DEATH_TIMEOUT_SECONDS", 5)
    with subprocess.Popen(["sleep", "60"]) as first:
        (cached,) = (process for process in psutil.process_iter() if process.pid == first.pid)
        monkeypatch.setattr(cached, "_pid_reused", True)
        try:
            hosts.power_off(frozenset({first.pid}))

            assert not psutil.pid_exists(first.pid)
        finally:
            first.kill()
