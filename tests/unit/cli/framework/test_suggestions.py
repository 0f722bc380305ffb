"""The error messages and suggestions for mistyped commands."""

import pytest

from swarmlet.api import pb
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon, network, node, service, task

COMMONEST = [
    ("service creat nginx", 'Did you mean "swarmlet service create"?'),
    ("service sl", 'Did you mean "swarmlet service ls"?'),
    ("docker service ls", 'Did you mean "swarmlet service ls"?'),
    ("ps", "Instead: swarmlet service ps SERVICE, or swarmlet node ps for all tasks of this node"),
    (
        "backup restore db",
        "Instead: swarmlet volume restore VOLUME, or swarmlet swarm restore USER@HOST for a whole swarm",
    ),
    ("image prune", "Instead: swarmlet system prune"),
    ("volume prune", "Instead: swarmlet system prune --volumes"),
    ("run nginx", "Instead: swarmlet service create IMAGE"),
    ("service stop web", "Instead: swarmlet service scale SERVICE=0"),
    ("node drain manager1", "Instead: swarmlet node update --availability drain NODE"),
    ("scale web=3", 'Did you mean "swarmlet service scale"?'),
    ("service scale web 3", "It takes SERVICE=REPLICAS: write web=3"),
    ("service scale web=one", 'web: replicas must be a whole number, 0 or more, not "one": write web=3'),
    ("service create --replicas=-1 nginx", '--replicas must be a whole number, 0 or more, not "-1"'),
    ("service create --replica 2 nginx", 'Did you mean "--replicas"?'),
    ("service create -v data:/data nginx", 'Did you mean "--mount"?'),
    ("service create --memory 1g nginx", 'Did you mean "--limit-memory"?'),
    (
        "service create --update-delay 5 nginx",
        '--update-delay must be a duration such as 10s, 1m30s or 500ms, not "5"',
    ),
    (
        "service create --limit-memory 1gig nginx",
        '--limit-memory must be a size such as 512m or 2g, not "1gig"',
    ),
    ("service create -p 8080:http nginx", "such as 8080:80"),
    ("service update --env A=1 web", 'Did you mean "--env-add"?'),
    ("service update --env-file app.env web", 'Did you mean "--env-add"?'),
    ("service ls --timeout 5s", "--timeout belongs before the command: swarmlet --timeout ... service ls"),
    ("service ps wbe", 'Did you mean "web"?'),
    ("node inspect manger1", 'Did you mean "manager1"?'),
    ("stack deploy stack.yml shop", 'Did you mean "swarmlet stack deploy -c stack.yml shop"?'),
    ("stack deploy -f stack.yml shop", 'Did you mean "--compose-file"?'),
    ("stack deploy stack.yml", 'Did you mean "swarmlet stack deploy -c stack.yml STACK"?'),
    ("push app", "Instead: swarmlet image push IMAGE"),
]


@pytest.fixture
def populated(daemon: FakeDaemon) -> FakeDaemon:
    daemon.services[SERVICE_ID] = service()
    daemon.nodes = [node(1, "manager1")]
    daemon.networks = [network("front")]
    daemon.secrets = [pb.Secret(id="s", spec=pb.SecretSpec(name="password"))]
    return daemon


@pytest.mark.parametrize(("line", "answer"), COMMONEST)
def test_common_mistakes_get_a_helpful_error(populated: FakeDaemon, line: str, answer: str) -> None:
    result = populated.run(*line.split())

    assert result.exit_code != 0
    assert answer in result.stderr
    assert "strconv" not in result.stderr


@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("network inspect frnot", 'Did you mean "front"?'),
        ("secret inspect pasword", 'Did you mean "password"?'),
        ("service create --secret pasword nginx", 'Did you mean "password"?'),
        ("service scale wb=2", 'Did you mean "web"?'),
        ("service logs wbe", 'Did you mean "web"?'),
    ],
)
def test_a_mistyped_name_gets_a_suggestion(populated: FakeDaemon, line: str, answer: str) -> None:
    assert answer in populated.run(*line.split()).stderr


def test_a_name_that_resembles_nothing_gets_no_suggestion(populated: FakeDaemon) -> None:
    assert "mean" not in populated.run("service", "inspect", "postgres").stderr


@pytest.mark.parametrize(
    "line",
    [
        *("services ls", "service list", "nodes list", "networks ls", "secret list"),
        *("help", "help service create", "service help ls"),
    ],
)
def test_alternative_spellings_of_commands_are_accepted(populated: FakeDaemon, line: str) -> None:
    assert populated.run(*line.split()).exit_code == 0


@pytest.mark.parametrize(
    ("flag", "value", "wanted"),
    [
        ("--limit-cpu", "two", "a number of processors such as 0.5 or 2"),
        ("--limit-pids", "many", "a whole number"),
        ("--health-retries", "1.5", "a whole number"),
        ("--update-max-failure-ratio", "half", "a number such as 0.2"),
        ("--restart-delay", "soon", "a duration such as 10s, 1m30s or 500ms"),
        ("--health-interval", "-5s", "a duration such as 10s, 1m30s or 500ms"),
        ("--memory-swap", "-2", "a size such as 512m or 2g, or -1 for no limit"),
    ],
)
def test_invalid_numbers_are_refused_with_a_plain_message(
    daemon: FakeDaemon, flag: str, value: str, wanted: str
) -> None:
    result = daemon.run("service", "create", f"{flag}={value}", "nginx")

    assert result.exit_code == 125
    assert result.stderr.startswith(f'{flag} must be {wanted}, not "{value}"\n')


def test_top_level_version_info_inspect_and_events_work_as_in_docker(populated: FakeDaemon) -> None:
    populated.info.version = "1.2.3"

    shown = populated.run("version", "--format", "{{.Server.Version}}")
    both = populated.run("version")
    info = populated.run("info", "--format", "{{.ServerVersion}}")
    inspected = populated.run("inspect", "--format", "{{.Spec.Name}}", "web")
    typed = populated.run("inspect", "--type", "node", "-f", "{{.Description.Hostname}}", "manager1")
    populated.tasks = [task(1)]
    of_task = populated.run("inspect", "-f", "{{.Slot}}", populated.tasks[0].id)
    missing = populated.run("inspect", "--type", "secret", "web")
    events = populated.run("events", "--since", "10m")

    assert (shown.stdout, info.stdout, inspected.stdout) == ("1.2.3\n", "1.2.3\n", "web\n")
    assert "Client:\n Version:" in both.stdout
    assert "\nServer:\n Version:           1.2.3\n" in both.stdout
    assert (typed.stdout, of_task.stdout) == ("manager1\n", "1\n")
    assert (missing.exit_code, missing.stderr) == (1, "no such object: web\n")
    assert events.exit_code == 0


def test_version_prints_the_client_version_without_a_daemon(daemon: FakeDaemon) -> None:
    daemon.socket = daemon.socket.with_name("nobody.sock")

    result = daemon.run("version")

    assert result.exit_code == 1
    assert result.stdout.startswith("Client:\n Version:")
    assert "Cannot connect" in result.stderr


def test_restart_replaces_the_tasks(populated: FakeDaemon) -> None:
    result = populated.run("service", "restart", "--detach", "--quiet", "--wait-timeout", "1m", "web")

    assert result.stdout == "web\n"
    [request] = populated.asked(pb.UpdateServiceRequest)
    assert request.spec.task_template.force_update == 1


def test_a_flag_after_the_image_warns_that_it_goes_to_the_container(daemon: FakeDaemon) -> None:
    result = daemon.run("service", "create", "--detach", "nginx", "--replicas", "3")

    assert "WARNING: --replicas comes after the image, so it is passed to the container" in result.stderr
    assert daemon.run("service", "create", "--detach", "nginx", "sh", "--name", "x").stderr == ""


@pytest.mark.parametrize("command", ["open", "token create joe"])
def test_granting_a_viewer_a_shell_warns_that_it_exposes_secrets(daemon: FakeDaemon, command: str) -> None:
    words = ["dashboard", *command.split(), "--shell", "--role"]

    assert "can read the secrets" in daemon.run(*words, "viewer").stderr
    assert "can read the secrets" not in daemon.run(*words, "operator").stderr


def test_a_token_with_a_zero_lifetime_warns_that_it_never_expires(daemon: FakeDaemon) -> None:
    words = ["dashboard", "token", "create", "ann", "--expires"]

    assert "never expires" in daemon.run(*words, "0s").stderr
    assert "never expires" not in daemon.run(*words, "1h").stderr
