"""The check that a lab's balancer avoids a replica that crashes while the only manager is off."""

from tests.clusters.overlay_lab import SERVICE_LABEL
from tests.network.path_lab import NODES

MANAGER, HEALTHY, CRASHING = NODES


def assert_crash_is_avoided_until_restart(lab):
    """`lab` is a `PathLab`, which is left without its manager."""
    lab.swarmlet("swarm", "update", "--dispatcher-heartbeat", "2s")
    # After its restart, it listens only once the test has removed a file from its anonymous volume.
    gate = "until [ ! -e /gate/closed ]; do sleep 1; done"
    lab.serve(
        *("gated", "--mode=global", "--network=inner", "--publish=8081:8000", "--restart-delay=0s"),
        *("--mount=target=/gate", f"--constraint=node.hostname!={MANAGER}"),
        first=gate,
    )

    def answers():
        return lab.through_mesh(HEALTHY, port=8081), lab.through_address(HEALTHY, "gated", address)

    def container_on(node):
        return lab.on(node, "docker", "ps", "--quiet", f"--filter=label={SERVICE_LABEL}=gated").strip()

    address = lab.virtual_ip("gated")
    lab.until(lambda: answers() == ({HEALTHY, CRASHING},) * 2, "both replicas serve")
    first = container_on(CRASHING)
    lab.on(CRASHING, "docker", "exec", first, "sh", "-c", "echo >/gate/closed; echo >/tmp/old")
    lab.commands.lab("kill", MANAGER)
    lab.until(lambda: not any(map(lab.has_session, (HEALTHY, CRASHING))), "the workers have no leader")

    lab.on(CRASHING, "docker", "kill", first)

    lab.until(lambda: answers() == ({HEALTHY},) * 2, "the crashed replica is avoided")
    lab.until(lambda: container_on(CRASHING) not in ("", first), "it has a new container")
    assert answers() == ({HEALTHY},) * 2, "it does not listen yet"
    lab.on(
        CRASHING,
        "docker",
        "exec",
        container_on(CRASHING),
        "sh",
        "-c",
        "! [ -e /tmp/old ] && busybox rm /gate/closed",
    )
    lab.until(lambda: answers() == ({HEALTHY, CRASHING},) * 2, "it serves again")
