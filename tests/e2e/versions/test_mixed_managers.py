"""Managers of the last release beside one of this version, whose commands come at the same time."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.released import sources

CREATE = ("service", "create", "-d", "--no-resolve-image", "--replicas", "0")


@pytest.mark.slow
def test_old_followers_store_what_a_new_leader_accepts_and_can_become_leader(daemons, tmp_path, monkeypatch):
    # Python looks into the current folder first.
    monkeypatch.chdir(daemons.directory)
    sources.extract(sources.LAST_RELEASE, released := tmp_path / "released", "swarmlet")
    new = daemons.ready("manager1")
    old = [daemons.ready(name, build=released) for name in ("manager2", "manager3")]
    # An old one creates the swarm, because it cannot join one that has a higher feature level.
    old[0].swarmlet("swarm", "init")
    invitation = old[0].swarmlet("swarm", "join-token", "manager").split()
    for node in (new, old[1]):
        node.swarmlet("swarm", "join", *invitation[invitation.index("--token") :][:3])
    new.until(lambda: new.swarmlet("node", "ls").count("Reachable") == 2, "three managers")

    def leader():
        return next(
            (row["Hostname"] for row in new.rows("node", "ls") if row["ManagerStatus"] == "Leader"), ""
        )

    while (name := new.until(leader, "a leader")) != "manager1":
        # A leader that stops hands over to the lowest node id, which may never be the new one's.
        daemons.kill(name)
        new.until(lambda name=name: leader() not in ("", name), "another leader")
        daemons.ready(name, build=released)

    def create(node, name, port):
        try:
            node.swarmlet(*CREATE, "--name", name, "--publish", f"{port}:80", "none")
        except AssertionError as error:
            assert "is already in use by service" in str(error)

    def ports(node):
        return sorted(node.swarmlet("service", "ls", "--format", "{{.Ports}}").splitlines())

    with ThreadPoolExecutor() as pool:
        for port in range(28301, 28304):
            list(pool.map(create, [new, *old], [f"{name}{port}" for name in "abc"], [port] * 3))

    expected = [f"*:{port}->80/tcp" for port in range(28301, 28304)]
    for node in (new, *old):
        node.until(lambda node=node: ports(node) == expected, "one service for each port")

    new.swarmlet("node", "demote", "self")
    old[0].until(
        lambda: "Leader" in old[0].swarmlet("node", "ls", "--filter", "role=manager"), "an old leader"
    )
    create(old[0], "late", 28301)
    assert ports(old[1]) == expected
