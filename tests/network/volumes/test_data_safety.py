"""The stories about data that run at every change, on one lab of three hosts with engines.

A client writes to a PostgreSQL through gaps in the network, a deployment, the loss of its host and a restore.
Then backups and a project's folders have the lab. The tests run in order.
"""

import pytest

from swarmlet.lab.cluster import Lab
from swarmlet.node.backup import file_format
from tests.network import faults, postgres, restic
from tests.network.backup_lab import running_site
from tests.network.compose.folder_lab import check_that_uploads_survive
from tests.network.lab_projects import projects
from tests.network.postgres_stack import IMAGE, PSQL, PostgresStack, load_image
from tests.released import sources

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(900)]

NEW_WORKER, OLD_WORKER = "worker1", "worker2"
NODES = ("manager1", NEW_WORKER, OLD_WORKER)
STACK = f"""
x-sleeper: &sleeper
  image: {IMAGE}
  command: busybox sleep 3600
  stop_grace_period: 1s
services:
  db:
    image: {IMAGE}
    command: [/start]
    user: "70:70"
    stop_signal: SIGINT
    environment: ["PATH=/bin:PROGRAMS", VERSION=1]
    ports: ["{postgres.PORT}:5432"]
    volumes: ["data:/data"]
    deploy: {{update_config: {{monitor: 1s}}}}
    x-swarmlet:
      pin_volumes: true
      single_writer: true
      backup:
        cron: 0 3 1 1 *
        command: pg_dump -h 127.0.0.1 -U postgres --clean --if-exists
        restore_command: {PSQL}
  web: {{<<: *sleeper, deploy: {{replicas: 3, update_config: {{monitor: 1s}}}}}}
  agent: {{<<: *sleeper, deploy: {{mode: global, update_config: {{monitor: 1s}}}}}}
volumes: {{data: {{}}}}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("data"), "--managers", "1", "--workers", "2") as site:
        load_image(site.lab, ["pg_dump"])
        yield site


@pytest.fixture(scope="module")
def lab(site):
    return site.lab


@pytest.fixture(scope="class")
def ledger(lab, tmp_path_factory):
    """The stack, with a client that writes through the manager's routing mesh.

    As long as it is there, one worker runs the last release.
    """
    old = tmp_path_factory.mktemp("release") / "old"
    sources.extract(sources.LAST_RELEASE, old, "swarmlet")
    sources.restart_daemon(lab, OLD_WORKER, old)
    wait_for_daemon(lab, OLD_WORKER)
    lab.swarmlet("volume", "claim", "ledger_data", NEW_WORKER)
    writer = postgres.Writer([Lab.load(lab.directory).layout.node("manager1").address])
    ledger = PostgresStack(lab, writer, "ledger")
    ledger.deploy(STACK)
    with writer:
        ledger.assert_serves_all_rows_on(NEW_WORKER)
        yield ledger
    lab.recover_nodes()
    lab.swarmlet("stack", "rm", "ledger")
    sources.restart_daemon(lab, OLD_WORKER, None)
    wait_for_daemon(lab, OLD_WORKER)


def wait_for_daemon(lab, name):
    """Waits until the restarted daemon has a session: that ends the departure which it had announced."""

    def is_back():
        (node,) = (node for node in lab.nodes("manager1") if node.description.hostname == name)
        return not node.description.HasField("departure")

    lab.until(is_back, f"the daemon of {name}", timeout=180)


def containers(lab):
    listing = "docker ps --filter name=ledger_ --format '{{.Names}} {{.ID}}'"
    return {name: sorted(lab.shell(name, listing).splitlines()) for name in NODES}


def assert_all_is_as_before(ledger, before):
    lab = ledger.lab
    ledger.assert_no_row_is_lost()
    ledger.until(lambda: containers(lab) == before, "the same containers on the same nodes")
    replicas = [lab.replicas(name) for name in ("ledger_db", "ledger_web", "ledger_agent")]
    assert replicas == ["1/1", "3/3", "3/3"]


class TestPostgres:
    def test_neither_scaling_nor_a_one_off_task_starts_a_second_server(self, lab, ledger):
        before = containers(lab)

        scaled = lab.swarmlet("service", "scale", "ledger_db=2", fails=True)
        run = lab.swarmlet("service", "run", "ledger_db", fails=True)

        assert "cannot have 2 replicas" in scaled
        assert "would start its program a second time" in run
        assert_all_is_as_before(ledger, before)

    @pytest.mark.parametrize("name", [NEW_WORKER, OLD_WORKER])
    def test_a_worker_that_was_down_keeps_its_containers_and_their_replacements_stop(self, lab, ledger, name):
        before = containers(lab)

        def has_stand_in():
            nodes = [task["Node"] for task in lab.tasks("ledger_web")]
            return len(nodes) == 3 and name not in nodes

        with faults.cut(faults.switch_of(Lab.load(lab.directory)), name):
            ledger.until(has_stand_in, "a stand-in")
            assert "node down: heartbeat failure" in lab.swarmlet("service", "ps", "--no-trunc", "ledger_web")

        assert_all_is_as_before(ledger, before)
        assert "Silent:" in lab.swarmlet("node", "inspect", "--pretty", name)

    def test_the_only_manager_marks_no_worker_down_when_it_is_partitioned_itself(self, lab, ledger):
        before, hosted = containers(lab), Lab.load(lab.directory)
        log = hosted.layout.node("manager1").log
        begin = len(log.read_text())

        with faults.cut(faults.switch_of(hosted), "manager1"):
            ledger.until(lambda: "suspects its own link" in log.read_text()[begin:], "its suspicion")

        assert_all_is_as_before(ledger, before)
        assert "node is down" not in log.read_text()[begin:]

    def test_a_deployment_replaces_the_server_and_keeps_its_rows(self, ledger):
        ledger.deploy(STACK.replace("VERSION=1", "VERSION=2"))

        ledger.assert_serves_all_rows_on(NEW_WORKER)
        assert ledger.inside("ledger_db", "echo $VERSION") == "2"

    def test_a_database_waits_for_its_lost_host_until_it_is_restored_on_another(self, site, lab, ledger):
        saved = set(ledger.writer.acknowledged)
        site.back_up("ledger_db")
        ledger.assert_no_row_is_lost()
        unsaved = max(set(ledger.writer.acknowledged))

        lab.lab("kill", NEW_WORKER)

        ledger.assert_waits(f"waits for {NEW_WORKER}, which has its volume ledger_data (the node is down)")

        # Nothing is acknowledged now. What came after the backup's start may be gone with the host.
        ledger.writer.acknowledged &= saved
        assert "from the dump of" in site.restore("--node", "manager1", "ledger_data")

        ledger.assert_serves_all_rows_on("manager1")
        assert unsaved not in ledger.stored_rows()

        lab.recover_nodes()

        ledger.until(
            lambda: ledger.copies(column="Copy").get(NEW_WORKER) == "superseded", "the old copy is marked"
        )
        ledger.assert_serves_all_rows_on("manager1")


def test_a_backup_stores_a_stopped_services_volume_a_dump_and_the_swarms_state(site, lab):
    site.serve("files", "--backup-stop", "--constraint", "node.role==manager")
    site.serve("db", "--backup-command", "echo rows; echo remark >&2")

    output = site.back_up("files", "db")

    assert "backup of files: done" in output
    assert "backup of db: done (5B)" in output
    assert site.saved("/volumes/files/log") == b"started\nstopped\n"
    assert site.saved("/db.dump") == b"rows\n"
    assert file_format.decode(site.saved("/swarm.backup"), "state").open(restic.PASSPHRASE)
    lab.until(lambda: lab.tasks("files"), "the service runs again")

    assert site.job("files")["State"] == "ok"
    lab.swarmlet("service", "update", "--detach", "--mount-add", "source=new,target=/new", "files")
    job = site.job("files")
    assert (job["State"], job["Error"]) == ("scheduled", "no backup yet of new")
    lab.swarmlet("service", "rm", "files", "db")


def test_uploads_in_project_folders_survive_deployments_a_move_and_a_restore(lab, tmp_path):
    """The first story of `test_project_folders`, whose others run only on demand."""
    for node in NODES:
        lab.shell(node, f"docker tag {restic.IMAGE} base:1")

    with projects(lab, tmp_path) as project:
        check_that_uploads_survive(lab, project, tmp_path)
