"""etcd with three members on the loopback, with its own defaults, durable.

Debian: `apt-get install etcd-server`. Clients speak gRPC to the leader. `writes` uses this.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import IO, Any

import aiohttp
import grpc.aio

from benchmarks.harness import require_program

START_TIMEOUT_SECONDS = 30.0
_POLL_SECONDS = 0.1
_PORT_BASE = 23790


class Etcd:
    """Made by `fresh_etcd`."""

    def __init__(self, directory: Path, count: int = 3) -> None:
        self._directory = directory
        self._clients = [f"http://127.0.0.1:{_PORT_BASE + 2 * n}" for n in range(count)]
        self._peers = [f"http://127.0.0.1:{_PORT_BASE + 2 * n + 1}" for n in range(count)]
        self._processes: list[subprocess.Popen[bytes]] = []
        self._channel: grpc.aio.Channel | None = None
        self._put: Any = None

    async def start(self) -> None:
        cluster = ",".join(f"m{n}={peer}" for n, peer in enumerate(self._peers))
        for n, (client, peer) in enumerate(zip(self._clients, self._peers, strict=True)):
            options = {
                "--name": f"m{n}",
                "--data-dir": str(self._directory / f"m{n}"),
                "--listen-client-urls": client,
                "--advertise-client-urls": client,
                "--listen-peer-urls": peer,
                "--initial-advertise-peer-urls": peer,
                "--initial-cluster": cluster,
                "--log-level": "error",
            }
            with (self._directory / f"m{n}.log").open("ab") as log:
                words = [word for option in options.items() for word in option]
                self._processes.append(_spawn(["etcd", *words], log))
        leader = await self._elected()
        self._channel = grpc.aio.insecure_channel(leader.removeprefix("http://"))
        # The messages are encoded here: their definitions are etcd's.
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put", None, None)

    async def put(self, key: str, value: bytes) -> None:
        await self._put(_field(1, key.encode()) + _field(2, value), timeout=30.0)

    async def stop(self) -> None:
        if self._channel is not None:
            await self._channel.close(None)
        for process in self._processes:
            process.kill()
        for process in self._processes:
            await asyncio.to_thread(process.wait)

    async def _elected(self) -> str:
        async with asyncio.timeout(START_TIMEOUT_SECONDS):
            while True:
                leader = await self._leader()
                if leader is not None:
                    return leader
                await asyncio.sleep(_POLL_SECONDS)

    async def _leader(self) -> str | None:
        """The client URL of the member that leads."""
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2.0)) as session:
            for url in self._clients:
                with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                    async with session.post(f"{url}/v3/maintenance/status", json={}) as response:
                        status = await response.json()
                        if status.get("leader", "0") == status.get("header", {}).get("member_id"):
                            return url
        return None


@contextlib.asynccontextmanager
async def fresh_etcd() -> AsyncIterator[Etcd]:
    """A new cluster that is gone when the context ends. Raises PeerMissing with the reason."""
    require_program("etcd", package="etcd-server")
    with tempfile.TemporaryDirectory(prefix="swarmlet-etcd-", dir="/tmp") as directory:
        etcd = Etcd(Path(directory))
        try:
            await etcd.start()
            yield etcd
        finally:
            await etcd.stop()


def _spawn(command: list[str], log: IO[bytes]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def _field(number: int, content: bytes) -> bytes:
    """One length-delimited field of a protobuf message."""
    size, length = len(content), b""
    while size >= 0x80:
        length += bytes([size & 0x7F | 0x80])
        size >>= 7
    return bytes([number << 3 | 2]) + length + bytes([size]) + content
