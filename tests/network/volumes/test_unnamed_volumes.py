"""Data in volumes without a name is kept, on two hosts with engines."""

import pytest

from tests.e2e.labs import running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

APPENDS = ("sh", "-c", "echo row >>/var/lib/db/rows; exec busybox sleep 3600")


@pytest.fixture(scope="module")
def lab():
    """The image db:1 declares two volumes; it has a file of its own in /seed."""
    with running_hosts("--managers", "1", "--workers", "1", images=["base:1"]) as lab:
        for host in ("manager1", "worker1"):
            docker = ("exec", host, "--", "docker")
            lab.lab(
                *docker, "run", "--name", "seed", "base:1", "sh", "-c", "busybox mkdir /seed; >/seed/file"
            )
            lab.lab(*docker, "commit", "--change", "VOLUME /var/lib/db /seed", "seed", "db:1")
        lab.swarmlet("swarm", "update", "--task-history-limit", "1")
        yield lab


def listed(lab, text):
    return [row for row in lab.rows("volume", "ls") if text in row["Services"]]


def engine_volumes(lab, host):
    return set(lab.lab("exec", host, "--", "docker", "volume", "ls", "-q").split())


def stop_without_history(lab, service):
    """Stops the service, and has its containers removed: they would hold on to their volumes."""
    lab.swarmlet("service", "scale", f"{service}=0")
    lab.swarmlet("swarm", "update", "--task-history-limit", "0")
    lab.until(lambda: not lab.tasks(service, running=False), "no task")
    lab.swarmlet("swarm", "update", "--task-history-limit", "1")


def rows_of(lab, service):
    return lab.swarmlet("service", "exec", service, "busybox", "cat", "/var/lib/db/rows").split()


def test_written_volumes_are_kept_within_a_limit_and_can_be_read_and_removed(lab):
    lab.create("loose", "--constraint", "node.hostname==worker1", "db:1", *APPENDS)
    lab.swarmlet(
        "service", "exec", "loose", "sh", "-c", "busybox yes | busybox head -c 99999 >/var/lib/db/big"
    )
    for _ in range(5):
        lab.swarmlet("service", "restart", "--allow-data-loss", "loose")

    stop_without_history(lab, "loose")

    lab.until(lambda: len(engine_volumes(lab, "worker1")) == 4, "the three newest and the largest")
    lab.lab("kill", "worker1")
    lab.recover_nodes()
    names = {row["Name"] for row in listed(lab, "left by loose.1 at /var/lib/db")}
    assert names == engine_volumes(lab, "worker1")
    archives = [lab.binary("volume", "export", name).stdout for name in names]
    assert sum(b"./big" in archive for archive in archives) == 1
    lab.swarmlet("volume", "rm", *names)
    lab.until(lambda: not listed(lab, "loose"), "none listed")
    assert engine_volumes(lab, "worker1") == set()


@pytest.mark.parametrize(
    ("name", "mount"), [("typo", "source=data,target=/var/lib/bd"), ("sourceless", "target=/var/lib/db/")]
)
def test_next_task_of_a_pinned_slot_gets_its_volume(lab, name, mount):
    lab.create(name, "--pin-volumes", "--update-order", "start-first", "--mount", mount, "db:1", *APPENDS)

    lab.swarmlet("service", "restart", name)
    stop_without_history(lab, name)
    lab.swarmlet("system", "prune", "--force", "--volumes")
    lab.swarmlet("service", "scale", f"{name}=1")

    assert rows_of(lab, name) == ["row"] * 3
    assert [row["Claim"] for row in listed(lab, f"{name}.1 at /var/lib/db")] == ["pinned"]


def test_volume_of_a_service_that_is_pinned_later_is_moved_with_it(lab):
    lab.create("late", "db:1", *APPENDS)
    lab.swarmlet("service", "update", "--pin-volumes", "late")
    volumes = lab.until(lambda: len(found := listed(lab, "late.1 at")) == 2 and found, "both claims")
    (other,) = {"manager1", "worker1"} - {volumes[0]["Node"]}

    said = lab.swarmlet("volume", "move", volumes[0]["Name"], other, timeout=120)

    assert all(f"Volume {volume['Name']} is on {other}." in said for volume in volumes)
    assert [task["Node"] for task in lab.until(lambda: lab.tasks("late"), "its task")] == [other]
    assert rows_of(lab, "late") == ["row"] * 2
