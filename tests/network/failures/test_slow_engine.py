"""An engine that stalls between attaching a container to an overlay and making its network namespace."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.network.overlay.overlay_lab import IMAGE, SERVER, WORKER, site

__all__ = ["site"]

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

STALL_SECONDS = 75


def test_a_container_that_takes_over_a_minute_to_start_reaches_services_by_name(site):
    containerd = site.on(WORKER, "pidof", "containerd")

    with site.engine(WORKER) as engine, ThreadPoolExecutor(1) as thread:
        engine.timeout = 3 * STALL_SECONDS
        engine.create_container(IMAGE, SERVER, name="late", host_config={"NetworkMode": "front"})
        site.on(WORKER, "sh", "-c", f"kill -STOP {containerd}")
        try:
            start = thread.submit(engine.start, "late")
            assert wait([start], timeout=STALL_SECONDS).not_done
        finally:
            site.on(WORKER, "sh", "-c", f"kill -CONT {containerd}")
        start.result()

    site.until(lambda: site.reaches("asker", "late", WORKER), "a service on the other node answers")
