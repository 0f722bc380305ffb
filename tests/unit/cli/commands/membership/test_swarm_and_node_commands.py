import json
from pathlib import Path
from unittest import mock

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.api.wire import UNLOCK_KEY_NOT_STORED
from swarmlet.cli.commands.swarm import lock
from swarmlet.client.errors import CliError
from swarmlet.client.losses import Warnings
from swarmlet.provision import promotion
from tests.unit.cli.fakes import NODE_IDS, SERVICE_ID, FakeDaemon, lines, node, service, task


@pytest.fixture
def cluster(daemon: FakeDaemon) -> FakeDaemon:
    daemon.nodes = [node(2, "two", manager=False), node(1, "one", leader=True)]
    daemon.cluster.join_tokens.worker = "SWMTKN-1-w"
    daemon.cluster.join_tokens.manager = "SWMTKN-1-m"
    return daemon


def test_init_prints_the_join_instructions(daemon: FakeDaemon) -> None:
    result = daemon.run("swarm", "init", "--task-history-limit", "0", "--cert-expiry", "24h")

    assert result.stdout == lines(
        f"Swarm initialized: current node ({NODE_IDS[0]}) is now a manager.",
        "",
        "To add a worker to this swarm, run the following command:",
        "",
        "    swarmlet swarm join --token SWMTKN-1-w 10.0.0.1:2377",
        "",
        "To add a manager to this swarm, run 'swarmlet swarm join-token manager' "
        "and follow the instructions.",
    )
    request = daemon.asked(pb.SwarmInitRequest)[0]
    assert request.task_history_limit == 0
    assert request.HasField("task_history_limit")
    assert request.cert_expiry_ns == 24 * 3600 * 10**9


def test_a_refused_init_prints_the_daemons_error_message(daemon: FakeDaemon) -> None:
    daemon.fail("Init", (grpc.StatusCode.FAILED_PRECONDITION, "This node is already part of a swarm."))

    result = daemon.run("swarm", "init")

    assert result.exit_code == 1
    assert result.stderr == "Error response from daemon: This node is already part of a swarm.\n"


def test_join_reads_the_token_from_every_supported_source(daemon: FakeDaemon, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("from-file\n")

    outputs = [
        daemon.run("swarm", "join", "--token", "from-flag", "10.0.0.1:2377"),
        daemon.run("swarm", "join", "--token", "-", "10.0.0.1:2377", input="from-stdin\n"),
        daemon.run("swarm", "join", "--token-file", str(file), "10.0.0.1:2377"),
        daemon.run("swarm", "join", "10.0.0.1:2377", env={"SWARMLET_JOIN_TOKEN": "from-env"}),
    ]

    assert {output.stdout for output in outputs} == {"This node joined a swarm as a worker.\n"}
    tokens = [request.token for request in daemon.asked(pb.SwarmJoinRequest)]
    assert tokens == ["from-flag", "from-stdin", "from-file", "from-env"]


def test_join_token_prints_the_command_to_run(cluster: FakeDaemon) -> None:
    shown = cluster.run("swarm", "join-token", "manager")
    quiet = cluster.run("swarm", "join-token", "-q", "worker")
    rotated = cluster.run("swarm", "join-token", "--rotate", "worker")
    wrong = cluster.run("swarm", "join-token", "boss")

    assert shown.stdout == lines(
        "To add a manager to this swarm, run the following command:",
        "",
        "    swarmlet swarm join --token SWMTKN-1-m 10.0.0.1:2377",
        "",
    )
    assert quiet.stdout == "SWMTKN-1-w\n"
    assert rotated.stdout.startswith("Successfully rotated worker join token.\n\nTo add a worker")
    assert "SWMTKN-1-new" in rotated.stdout
    assert (wrong.exit_code, wrong.stderr) == (1, "unknown role boss\n")


def test_swarm_leave_and_update_send_their_flags_and_confirm(cluster: FakeDaemon) -> None:
    assert cluster.run("swarm", "leave", "--force").stdout == "Node left the swarm.\n"
    assert cluster.run("swarm", "update", "--dispatcher-heartbeat", "2s").stdout == "Swarm updated.\n"
    assert cluster.asked(pb.SwarmLeaveRequest)[0].force
    assert cluster.cluster.spec.dispatcher.heartbeat_period_ns == 2_000_000_000


def test_the_election_timeout_is_stored_in_ticks_or_refused(cluster: FakeDaemon) -> None:
    cluster.run("swarm", "update", "--election-timeout", "2.5s")
    refused = [cluster.run("swarm", "update", "--election-timeout", t) for t in ("500ms", "11s", "1.25s")]

    assert cluster.cluster.spec.raft.election_tick == 25
    assert all("--election-timeout must be between 1s and 10s" in each.stderr for each in refused)


def test_swarm_update_sets_and_clears_the_allowed_privileges(cluster: FakeDaemon) -> None:
    cluster.run("swarm", "update", "--allow", "privileged,devices")
    allowed = list(cluster.cluster.spec.allowed_privileges)
    cluster.run("swarm", "update", "--allow", "none")

    assert allowed == ["devices", "privileged"]
    assert list(cluster.cluster.spec.allowed_privileges) == []


def test_node_ls_marks_the_local_node(cluster: FakeDaemon) -> None:
    result = cluster.run("node", "ls")

    assert result.stdout == lines(
        "ID                            HOSTNAME   STATUS    AVAILABILITY   MANAGER STATUS   ENGINE VERSION",
        f"{NODE_IDS[0]} *   one        Ready     Active         Leader           0.1.0",
        f"{NODE_IDS[1]}     two        Ready     Active                          0.1.0",
    )


def test_node_ls_shows_versions_while_they_differ(cluster: FakeDaemon) -> None:
    for each in cluster.nodes:
        is_new = each.description.hostname == "one"
        each.description.swarmlet_version = "0.2.0+1160.g753d5de" if is_new else "0.1.0"

    header, one, two = cluster.run("node", "ls").stdout.splitlines()

    assert header.endswith("ENGINE VERSION   SWARMLET VERSION")
    assert (one.split()[-1], two.split()[-1]) == ("0.2.0+1160.g753d5de", "0.1.0")


def test_node_ls_says_why_a_node_is_down(cluster: FakeDaemon) -> None:
    status = cluster.nodes[0].status
    status.state, status.message = pb.NODE_STATE_DOWN, "permission denied on its socket"

    result = cluster.run("node", "ls")

    assert "two        Down " in result.stdout
    assert result.stderr == "two is Down: permission denied on its socket\n"
    assert cluster.run("node", "ls", "-q").stderr == ""


def test_node_ls_in_other_formats(cluster: FakeDaemon) -> None:
    first = json.loads(cluster.run("node", "ls", "--format", "json").stdout.splitlines()[0])

    assert first == {
        "Availability": "Active",
        "EngineVersion": "0.1.0",
        "Hostname": "one",
        "ID": NODE_IDS[0],
        "ManagerStatus": "Leader",
        "Self": True,
        "Status": "Ready",
        "SwarmletVersion": "",
        "TLSStatus": "Unknown",
    }
    assert cluster.run("node", "ls", "-q").stdout == lines(*NODE_IDS)


def test_node_ps_defaults_to_the_local_node(cluster: FakeDaemon) -> None:
    cluster.services[SERVICE_ID] = service()
    cluster.tasks = [task(1)]

    own = cluster.run("node", "ps", "--format", "{{.Name}}@{{.Node}}")
    cluster.run("node", "ps", "two")

    assert own.stdout == "web.1@one\n"
    filters = [request.filters[0] for request in cluster.asked(pb.ListTasksRequest)]
    assert [(f.key, list(f.values)) for f in filters] == [("node", [NODE_IDS[0]]), ("node", [NODE_IDS[1]])]


def test_nodes_and_their_tasks_are_narrowed_by_filters(cluster: FakeDaemon) -> None:
    cluster.tasks = [task(1)]

    cluster.run("node", "ls", "--filter", "role=manager")
    shown = cluster.run("node", "ps", "--filter", "name=web", "--quiet", "two")

    assert list(cluster.asked(pb.ListNodesRequest)[0].filters) == [pb.Filter(key="role", values=["manager"])]
    assert list(cluster.asked(pb.ListTasksRequest)[0].filters) == [
        pb.Filter(key="name", values=["web"]),
        pb.Filter(key="node", values=[NODE_IDS[1]]),
    ]
    assert shown.stdout == "task1x000000\n"


def test_node_update_changes_only_the_specified_fields(cluster: FakeDaemon) -> None:
    cluster.nodes[0].spec.labels["old"] = "1"

    result = cluster.run(
        "node", "update", "--availability", "drain", "--label-add", "a=b", "--label-rm", "old", "two"
    )

    assert result.stdout == "two\n"
    spec = cluster.asked(pb.UpdateNodeRequest)[0].spec
    assert spec == pb.NodeSpec(
        labels={"a": "b"}, role=pb.NODE_ROLE_WORKER, availability=pb.NODE_AVAILABILITY_DRAIN
    )


@pytest.mark.parametrize(
    ("args", "text"),
    [
        (
            ("--availability", "x"),
            'invalid availability "x", only active, pause and drain are supported',
        ),
        (("--role", "x"), 'invalid role "x", only worker and manager are supported'),
        (("--label-rm", "x"), "key x doesn't exist in node's labels"),
    ],
)
def test_wrong_node_updates_change_nothing(cluster: FakeDaemon, args: tuple[str, ...], text: str) -> None:
    result = cluster.run("node", "update", *args, "two")

    assert (result.exit_code, result.stderr) == (1, f"{text}\n")
    assert cluster.asked(pb.UpdateNodeRequest) == []


def test_promote_and_demote_print_their_result(cluster: FakeDaemon) -> None:
    promoted = cluster.run("node", "promote", "two", "one")
    demoted = cluster.run("node", "demote", "two")
    cluster.run("node", "demote", "--force", "one")

    assert promoted.stdout == lines(
        "Node two promoted to a manager in the swarm.", f"Node {NODE_IDS[0]} is already a manager."
    )
    assert demoted.stdout == "Manager two demoted in the swarm.\n"
    assert [request.force for request in cluster.asked(pb.UpdateNodeRequest)] == [False, False, True]


def test_promote_fails_with_the_nodes_error_also_when_it_is_repeated(cluster: FakeDaemon) -> None:
    cluster.nodes[0].description.promotion_error = "cannot listen on 10.0.0.2:2377"

    for _ in range(2):
        result = cluster.run("node", "promote", "two")

        assert (result.exit_code, result.stdout) == (1, "")
        assert "node two cannot become a manager: cannot listen on 10.0.0.2:2377" in result.stderr


def test_promote_fails_if_another_command_demotes_the_node_meanwhile(
    cluster: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    def demote_first(client, node_id):
        cluster.nodes[0].spec.role = pb.NODE_ROLE_WORKER
        return await_promotion(client, node_id)

    await_promotion = promotion.await_promotion
    monkeypatch.setattr("swarmlet.cli.commands.node.await_promotion", demote_first)

    result = cluster.run("node", "promote", "two")

    assert (result.exit_code, result.stdout) == (1, "")
    assert "another command has demoted it" in result.stderr and "swarmlet node promote two" in result.stderr


def test_the_promotion_of_a_node_that_is_down_is_pending(cluster: FakeDaemon) -> None:
    cluster.nodes[0].status.state = pb.NODE_STATE_DOWN

    result = cluster.run("node", "promote", "two")

    assert result.exit_code == 0 and "The promotion of node two is pending" in result.stdout
    assert cluster.nodes[0].spec.role == pb.NODE_ROLE_MANAGER


def test_forced_demote_and_leave_print_warnings_and_succeed(cluster: FakeDaemon) -> None:
    cluster.warnings = ["it keeps its vote"]

    demoted = cluster.run("node", "demote", "--force", "one")
    left = cluster.run("swarm", "leave", "--force")

    assert (demoted.exit_code, demoted.stderr) == (0, "WARNING: one: it keeps its vote\n")
    assert demoted.stdout == "Manager one demoted in the swarm.\n"
    assert (left.exit_code, left.stderr) == (0, "WARNING: it keeps its vote\n")
    assert left.stdout == "Node left the swarm.\n"


def test_node_rm_sends_force_and_inspect_formats_the_node(cluster: FakeDaemon) -> None:
    tls = pb.TLSInfo(trust_root="PEM\n", cert_issuer_subject=b"subject", cert_issuer_public_key=b"key")
    own = next(node for node in cluster.nodes if node.id == NODE_IDS[0])
    own.description.tls_info.CopyFrom(tls)
    removed = cluster.run("node", "rm", "-f", "two")
    inspected = cluster.run("node", "inspect", "self", "-f", "{{.Description.Hostname}}")
    pretty = cluster.run("node", "inspect", "--pretty", "self")

    assert removed.stdout == "two\n"
    request = cluster.asked(pb.RemoveNodeRequest)[0]
    assert (request.node_id, request.force) == (NODE_IDS[1], True)
    assert inspected.stdout == "one\n"
    assert pretty.stdout.endswith(
        "TLS Info:\n TrustRoot:\nPEM\n\n Issuer Subject:\tc3ViamVjdA==\n Issuer Public Key:\ta2V5\n"
    )
    assert f"ID:\t\t\t{NODE_IDS[0]}\nHostname:              \tone\n" in pretty.stdout
    assert (
        "Manager Status:\n Address:\t\t10.0.0.1:2377\n Raft Status:\t\tReachable\n Leader:\t\tYes\n"
        in pretty.stdout
    )


def test_system_info_shows_the_swarm_state_managers_and_network_repairs(daemon: FakeDaemon) -> None:
    inactive = daemon.run("system", "info", "--format", "{{.Swarm.LocalNodeState}}")
    daemon.info.local_node_state = pb.LOCAL_NODE_STATE_ACTIVE
    daemon.info.control_available = True
    daemon.info.managers.add(node_id=NODE_IDS[0], address="10.0.0.1:2377")
    daemon.info.network_repairs.update({"neighbour": 1, "fdb": 3})
    active = daemon.run("system", "info")
    repairs = daemon.run("system", "info", "--format", "{{json .Swarm.NetworkRepairs}}")

    assert inactive.stdout == "inactive\n"
    assert "Swarm: active\n" in active.stdout
    assert " Is Manager: true\n" in active.stdout
    assert "  10.0.0.1:2377\n" in active.stdout
    assert " Network Repairs: fdb=3 neighbour=1\n" in active.stdout
    assert repairs.stdout == '{"fdb":3,"neighbour":1}\n'


# ---- autolock


HOW_TO_UNLOCK = (
    "To unlock a swarm manager after it restarts, run the `swarmlet swarm unlock`\n"
    "command and provide the following key:\n\n    {}\n\n"
    "Remember to store this key in a password manager, since without it you\n"
    "will not be able to restart the manager.\n"
)


def test_init_with_autolock_shows_the_unlock_key(daemon: FakeDaemon) -> None:
    daemon.unlock_key = "SWMKEY-1-k"

    result = daemon.run("swarm", "init", "--autolock")

    assert daemon.asked(pb.SwarmInitRequest)[0].auto_lock
    assert result.stdout.endswith("instructions.\n\n" + HOW_TO_UNLOCK.format("SWMKEY-1-k"))


def test_update_shows_the_unlock_key_only_when_it_turns_autolock_on(cluster: FakeDaemon) -> None:
    cluster.unlock_key = "SWMKEY-1-k"

    first = cluster.run("swarm", "update", "--autolock")
    again = cluster.run("swarm", "update", "--autolock=true")
    off = cluster.run("swarm", "update", "--autolock=false")

    assert first.stdout == "Swarm updated.\n" + HOW_TO_UNLOCK.format("SWMKEY-1-k")
    assert again.stdout == off.stdout == "Swarm updated.\n"
    assert '"swarmlet swarm unlock-key"' in again.stderr
    requested = [r.spec.encryption_config.auto_lock_managers for r in cluster.asked(pb.UpdateClusterRequest)]
    assert requested == [True, True, False]


@pytest.mark.parametrize("line", ["init --autolock", "update --autolock", "unlock-key --rotate"])
@pytest.mark.parametrize("failure", [KeyboardInterrupt(), CliError("the connection was lost")])
def test_a_command_interrupted_before_printing_a_new_unlock_key_says_how_to_get_it(
    cluster, monkeypatch, line, failure
):
    cluster.cluster.spec.encryption_config.auto_lock_managers = "rotate" in line
    monkeypatch.setattr(pb, "GetUnlockKeyRequest", mock.Mock(side_effect=failure))

    result = cluster.run("swarm", *line.split())

    assert result.exit_code != 0
    assert 'run "swarmlet swarm unlock-key" before a manager restarts' in result.stderr


@pytest.mark.parametrize("line", ["update --autolock=false", "unlock-key --rotate -q"])
def test_the_unlock_key_of_an_unreachable_manager_is_dropped_only_after_a_warning(cluster, monkeypatch, line):
    cluster.cluster.spec.encryption_config.auto_lock_managers = True
    away = cluster.nodes[-1]
    away.manager_status.reachability = pb.REACHABILITY_UNREACHABLE
    warnings = Warnings()
    warnings.can_ask = True
    monkeypatch.setattr(lock, "Warnings", lambda: warnings, raising=False)

    declined = cluster.run("swarm", *line.split(), input="n\n")

    assert f"keep the old unlock key: {away.description.hostname} cannot be reached" in declined.stderr
    assert declined.exit_code == 1 and not cluster.asked(pb.UpdateClusterRequest)
    assert cluster.run("swarm", *line.split(), input="y\n").exit_code == 0


@pytest.mark.parametrize("line", ["update --autolock=false", "unlock-key --rotate -q"])
@pytest.mark.parametrize("full_disk", ["", "here", "elsewhere"])
def test_a_manager_that_cannot_store_the_new_unlock_key_causes_a_warning(
    cluster, monkeypatch, line, full_disk
):
    monkeypatch.setattr(lock, "KEY_STORED_SECONDS", 0)
    cluster.cluster.spec.encryption_config.auto_lock_managers = True
    worker, manager = cluster.nodes
    worker.description.disk.fault = "full"
    if full_disk == "here":
        cluster.info.warnings.append(UNLOCK_KEY_NOT_STORED)
    elif full_disk:
        manager.description.disk.fault = "full"

    result = cluster.run("swarm", *line.split())

    assert result.exit_code == 0 and result.stdout in ("SWMKEY-1-new\n", "Swarm updated.\n")
    assert ("previous unlock key" in result.stderr) == bool(full_disk)


def test_unlock_key_is_shown_and_rotated(cluster: FakeDaemon) -> None:
    none = cluster.run("swarm", "unlock-key")
    refused = cluster.run("swarm", "unlock-key", "--rotate")
    cluster.cluster.spec.encryption_config.auto_lock_managers = True
    cluster.unlock_key = "SWMKEY-1-k"
    shown = cluster.run("swarm", "unlock-key")
    quiet = cluster.run("swarm", "unlock-key", "-q")
    rotated = cluster.run("swarm", "unlock-key", "--rotate")

    assert (none.exit_code, none.stderr) == (1, "no unlock key is set\n")
    assert (refused.exit_code, refused.stderr) == (1, "cannot rotate because autolock is not turned on\n")
    assert shown.stdout == HOW_TO_UNLOCK.format("SWMKEY-1-k")
    assert quiet.stdout == "SWMKEY-1-k\n"
    assert rotated.stdout == "Successfully rotated manager unlock key.\n\n" + HOW_TO_UNLOCK.format(
        "SWMKEY-1-new"
    )


def test_unlock_reads_the_key_from_standard_input_and_takes_none_as_an_argument(daemon: FakeDaemon) -> None:
    daemon.info.local_node_state = pb.LOCAL_NODE_STATE_LOCKED

    unlocked = daemon.run("swarm", "unlock", input="SWMKEY-1-k\n")
    argument = daemon.run("swarm", "unlock", "SWMKEY-1-k")

    assert (unlocked.exit_code, unlocked.output) == (0, "")
    assert [request.unlock_key for request in daemon.asked(pb.SwarmUnlockRequest)] == ["SWMKEY-1-k"]
    assert argument.exit_code != 0


@pytest.mark.parametrize(
    ("state", "said"),
    [
        (pb.LOCAL_NODE_STATE_INACTIVE, "Error: This node is not part of a swarm\n"),
        (pb.LOCAL_NODE_STATE_ACTIVE, "Error: swarm is not locked\n"),
    ],
)
def test_unlock_asks_for_no_key_where_none_is_needed(
    daemon: FakeDaemon, state: pb.LocalNodeState.ValueType, said: str
) -> None:
    daemon.info.local_node_state = state

    result = daemon.run("swarm", "unlock")

    assert (result.exit_code, result.stderr) == (1, said)
    assert not daemon.asked(pb.SwarmUnlockRequest)
