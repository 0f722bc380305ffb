"""Debian's PostgreSQL as an image, and a client that writes numbered rows to it."""

import io
import itertools
import re
import subprocess
import tarfile
import threading
from pathlib import Path

from tests.engine.engine import EngineMissing, root_file_system

PORT = 15432
_START = """#!/bin/busybox sh
set -e
if [ ! -e /data/pg ]; then
  busybox rm -rf /data/new
  {bin}/initdb --auth=trust --no-sync --locale=C -D /data/new
  echo "host all all all trust" >>/data/new/pg_hba.conf
  echo "create table rows (n int)" | {bin}/postgres --single -D /data/new postgres
  busybox mv /data/new /data/pg
fi
busybox rm -f /data/pg/postmaster.pid /data/.s.PGSQL.5432.lock
exec {bin}/postgres -D /data/pg -h '*' -k /data -c shared_buffers=8MB
"""


def programs() -> Path:
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    if not found:
        raise EngineMissing("not installed: postgresql")
    return found[-1].parent


def write_image(file: Path, clients=()) -> None:
    """A root file system with busybox; `/start` runs the server as user 70, with its data below /data."""
    binaries = programs()
    server = [binaries / "postgres", *(binaries / name for name in ("initdb", "psql", *clients))]
    linked = set(re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", *server], text=True)))
    modules = [binaries.parent / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")]
    with (
        tarfile.open(fileobj=io.BytesIO(root_file_system())) as base,
        tarfile.open(file, "w", dereference=True) as image,
    ):
        for entry in base:
            if entry.name.removeprefix("./") not in ("etc/passwd", "data"):
                image.addfile(entry, base.extractfile(entry) if entry.isfile() else None)
        for path in (*server, *modules, *linked, f"/usr/share/postgresql/{binaries.parent.name}"):
            image.add(path)
        image.add("/usr/share/zoneinfo/UTC")
        for name, text in (
            ("start", _START.format(bin=binaries)),
            ("etc/passwd", "root:x:0:0::/:/bin/sh\npostgres:x:70:70::/data:/bin/sh\n"),
        ):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(text), 0o755
            image.addfile(entry, io.BytesIO(text.encode()))
        data = tarfile.TarInfo("data")
        data.type, data.mode, data.uid, data.gid = tarfile.DIRTYPE, 0o2750, 70, 70
        image.addfile(data)


class Writer:
    """Inserts rows through each of the hosts in turn, for as long as the block lasts."""

    def __init__(self, addresses):
        self.acknowledged = set()
        self._addresses = itertools.cycle(addresses)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._write)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()

    def query(self, statement):
        """What the server printed; None if it did not answer."""
        target = f"host={next(self._addresses)} port={PORT} user=postgres connect_timeout=2 sslmode=disable"
        try:
            done = subprocess.run(
                [programs() / "psql", "-Atc", statement, target], capture_output=True, timeout=10
            )
        except subprocess.TimeoutExpired:
            return None
        return done.stdout.decode() if done.returncode == 0 else None

    def _write(self):
        for number in itertools.count():
            if self._stop.wait(0.2):
                return
            if self.query(f"insert into rows values ({number})") is not None:
                self.acknowledged.add(number)
