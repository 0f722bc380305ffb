"""One-off tasks, pre_start and canaries in containers, on two hosts."""

import os
from collections.abc import Iterator

import pytest

from tests.e2e.labs import Commands, running_hosts
from tests.e2e.rollouts import UPDATE, images, started, typed

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(240)]

OLD, NEW = "one-off:1", "one-off:2"


@pytest.fixture(scope="module")
def lab() -> Iterator[Commands]:
    with running_hosts("--managers", "1", "--workers", "1", images=[OLD, NEW]) as commands:
        commands.swarmlet("network", "create", "-d", "overlay", "back")
        commands.swarmlet("secret", "create", "key", "-", stdin="sesame")
        commands.create(
            *("db", "--network", "back", "--mount", "src=data,dst=/data", "--secret", "key"),
            *("--publish", "mode=host,published=8080,target=80", "--replicas-max-per-node", "1"),
            *("--pre-start", "sh -c 'echo migrated >>/data/index.html'", "--hostname", "primary"),
            *("--health-cmd", "busybox wget -q -O /dev/null http://127.0.0.1/", "--health-interval", "1s"),
            *(OLD, "httpd", "-f", "-h", "/data"),
        )
        yield commands


def containers(lab: Commands, name: str) -> list[str]:
    listing = ("docker", "ps", "-aq", "--filter", f"name={name}")
    return [found for node in lab.status() for found in lab.lab("exec", node, "--", *listing).split()]


def test_a_one_off_task_reaches_its_service_and_is_no_part_of_it(lab: Commands) -> None:
    script = (
        "cat /run/secrets/key; echo; "
        "busybox printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc db 80 | busybox tail -n 1; "
        "busybox nslookup tasks.db | busybox grep -c '^Address: 10'; hostname; exec sleep 3600"
    )

    with started(lab, "db", "sh", "-c", script) as process:
        assert process.stdout is not None
        secret, page, tasks, hostname = (process.stdout.readline().strip() for _ in range(4))
        assert len(containers(lab, "db.run")) == 1

    assert (secret, page, tasks) == (b"sesame", b"migrated", b"1")
    assert hostname != b"primary"
    lab.until(lambda: not containers(lab, "db.run"), "the container of the killed client is gone")


def test_a_one_off_task_finds_the_data_of_a_service_without_replicas(lab: Commands) -> None:
    lab.swarmlet("service", "scale", "db=0")
    data = os.urandom(1 << 20)

    with started(
        lab, "-i", "db", "--", "sh", "-c", "cat /data/index.html -; echo oh >&2; exit 42"
    ) as process:
        assert process.communicate(data, timeout=60) == (b"migrated\n" + data, b"oh\n")
        assert process.returncode == 42
    with started(lab, "db", "no-such-program") as process:
        assert process.wait(60) == 127
    shown, code = typed(
        lab, "db", "sh", "-c", "test -t 0 && echo ready; read word; echo $word$word", keys=b"ho\r"
    )

    assert (b"hoho" in shown, code) == (True, 0)


def test_an_update_passes_pre_start_and_its_canary(lab: Commands) -> None:
    step = "sh -c 'echo waiting for a lock; sleep $LOCKED'"
    gates = ("--update-canary", "1", "--pre-start", step, "-e", "LOCKED=0", "--init")
    lab.create("web", *gates, OLD, "sleep", "3600", replicas=2)
    slow = ("--env-add", "LOCKED=3600", "--pre-start-timeout", "2s")

    failed = lab.swarmlet(*UPDATE, "--image", NEW, *slow, "web", fails=True)

    assert (
        "pre_start failed: it did not end within 2s. Its output ends with:\n  | waiting for a lock" in failed
    )
    assert images(lab, "web") == {OLD: 2}
    held = lab.swarmlet(*UPDATE, "--env-add", "LOCKED=0", "--pre-start-timeout", "1m", "web")
    assert "swarmlet service promote web" in held
    assert images(lab, "web") == {OLD: 1, NEW: 1}
    lab.swarmlet("service", "promote", "web")
    assert images(lab, "web") == {NEW: 2}
