"""Where a container's usage comes from."""

import asyncio
import threading
from unittest.mock import AsyncMock, Mock

import pytest
from docker import APIClient

from swarmlet.runtime.base import Usage
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.usage import container_usage

STATS = {"cpu_stats": {"cpu_usage": {"total_usage": 9e9}}}
DEVICES = "\n\n lo: 9 0 0 0 0 0 0 0 9\n eth0: 10 0 0 0 0 0 0 0 20\n eth1:1 0 0 0 0 0 0 0 2\n"
V2 = {
    "proc/7/net/dev": DEVICES,
    "proc/7/cgroup": "0::/docker-abc.scope/init.scope",
    "cgroup/docker-abc.scope/cpu.stat": "usage_usec 1500000\nuser_usec 7",
    "cgroup/docker-abc.scope/memory.stat": "anon 1\ninactive_file 30\nactive_file 5",
    "cgroup/docker-abc.scope/memory.current": 130,
    "cgroup/docker-abc.scope/memory.max": 200,
    "cgroup/docker-abc.scope/pids.current": 3,
    "cgroup/docker-abc.scope/io.stat": "8:0 rbytes=1 wbytes=2 dbytes=9\n8:16 rbytes=4 wbytes=4",
}
V1 = {
    "proc/7/net/dev": DEVICES,
    "proc/7/cgroup": "4:cpu,cpuacct:/abc\n3:memory:/abc\n2:pids:/abc\n1:blkio:/abc\n0::/abc",
    "cgroup/cpu,cpuacct/abc/cpuacct.usage": 1_500_000_000,
    "cgroup/memory/abc/memory.stat": "rss 1\ninactive_file 2\ntotal_inactive_file 30",
    "cgroup/memory/abc/memory.usage_in_bytes": 130,
    "cgroup/memory/abc/memory.limit_in_bytes": 200,
    "cgroup/pids/abc/pids.current": 3,
    "cgroup/blkio/abc/blkio.throttle.io_service_bytes_recursive": "8:0 Read 5\n8:0 Write 6\nTotal 11",
}


async def measure(**settings):
    settings = {"NetworkMode": "front", "Runtime": "runc", **settings}
    inspected = {"Id": "abc", "State": {"Pid": 7}, "HostConfig": settings}
    return await container_usage(Mock(stats=AsyncMock(return_value=STATS)), "abc", inspected)


@pytest.mark.parametrize("files", [V1, V2], ids=["v1", "v2"])
async def test_usage_is_read_from_the_control_groups(kernel, files):
    kernel.write(files)

    assert await measure() == Usage(1.5, 100, 200, 3, 11, 22, 5, 6)
    assert await measure(NetworkMode="host") == Usage(1.5, 100, 200, 3, 0, 0, 5, 6)


@pytest.mark.parametrize(
    ("files", "runtime"),
    [
        ({}, "runc"),
        (V2 | {"proc/7/cgroup": "0::/docker-other.scope"}, "runc"),
        (V2 | {"proc/7/net/dev": DEVICES + "tun0: 1 0 0 0 0 0 0 0 1"}, "runc"),
        (V2, "kata"),
    ],
    ids=["another host", "a reused pid", "a tunnel", "a virtual machine"],
)
async def test_the_engine_reports_what_the_kernel_cannot(kernel, files, runtime):
    kernel.write(files)

    assert (await measure(Runtime=runtime)).cpu_seconds == 9


async def test_slow_statistics_delay_no_other_call(monkeypatch, tmp_path):
    answer = threading.Event()
    monkeypatch.setattr(APIClient, "stats", lambda *_, **__: answer.wait() and STATS)
    monkeypatch.setattr(Engine, "version", AsyncMock(return_value=(1, 41)))
    engine = Engine(f"unix://{tmp_path}/docker.sock", labels={})
    measuring = asyncio.gather(*(container_usage(engine, "abc") for _ in range(20)))
    await asyncio.sleep(0)

    try:
        assert await asyncio.wait_for(engine.call(lambda _: "started"), 20) == "started"
    finally:
        answer.set()
        await measuring
        await engine.close()
