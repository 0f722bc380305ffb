"""A shop moves from Docker Compose with all its data, from a server that is no node and from one that is."""

import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.lab.cluster import Lab
from tests import docker_client, sshd
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing
from tests.network import postgres
from tests.unit.compose.up.temporary_projects import write

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

OLD = "worker1"
# This folder is each host's own, even where they share the machine's disk.
PATH = "/etc/docker/plugins/{name}"
FILES = {
    "compose.yaml": """
        x-quick: &quick
          image: registry.invalid/postgres:1
          stop_grace_period: 5s
          deploy: {update_config: {monitor: 500ms}}
        services:
          db:
            <<: *quick
            command: [/start]
            user: "70:70"
            stop_signal: SIGINT
            volumes: ["data:/data"]
          web:
            <<: *quick
            command: [sh, -c, "trap exit TERM; sleep 1000000 & wait"]
            volumes:
              - ./site:/site
              - ./media:/media
              - ./config.json:/config.json
              - ./nginx.conf:/nginx.conf:ro
              - ${ARCHIVE}:/archive
              - /sessions
          admin:
            <<: *quick
            profiles: [admin]
            volumes: ["./exports:/exports"]
        volumes: {data: {}}
        """,
    ".gitignore": "media\nexports\nsite/uploads/*.jpg\n",
    "site/index": "first",
    "site/uploads/default.png": "default",
    "config.json": "as shipped",
    "nginx.conf": "",
}
WORK = """
    cd /site/uploads && echo photo >a.jpg && busybox ln a.jpg b.jpg && busybox ln -s /etc/passwd c.jpg
    busybox chown 33:34 . a.jpg && busybox chmod 2770 . && busybox chmod 640 a.jpg
    busybox mkdir /media/empty && busybox seq 300000 >/media/film && busybox chown -R 1001:1002 /media
    echo saved >/config.json && echo session >/sessions/one && echo invoice >/archive/2025
    busybox chown 5:6 /config.json /sessions/one /archive/2025
"""
LISTING = """
    places="/site/uploads /media /config.json /archive /sessions"
    for path in $(busybox find $places ! -name default.png | busybox sort)
    do busybox stat -c '%N %u:%g %a %h' $path; [ ! -f $path -o -L $path ] || busybox md5sum $path; done
"""


@dataclass
class MovingProject:
    """One project: a clone on the old server, which Compose runs, and a newer one on the user's computer."""

    lab: Commands
    name: str
    root: Path
    environment: dict[str, str]

    def __post_init__(self):
        self.old, self.new = self.root / "old" / self.name, self.root / "new" / self.name
        self.path = PATH.format(name=self.name)
        write(self.old, {**FILES, ".env": f"ARCHIVE={self.path}"})
        self.git(self.old, "init")
        self.git(self.old, "add", ".")
        self.git(self.old, "commit", "-m", "First")
        self.git(self.root, "clone", str(self.old), str(self.new))
        write(self.new, {"site/index": "second"})
        self.git(self.new, "commit", "-am", "Second")

    def git(self, folder, *words):
        identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
        subprocess.run(["git", *identity, *words], cwd=folder, check=True, capture_output=True)

    def docker(self, *words, may_fail=False):
        done = subprocess.run(
            ["docker", *words], cwd=self.old, env=self.environment, capture_output=True, text=True
        )
        assert may_fail or done.returncode == 0, done.stderr
        return done.stdout

    def compose(self, *words, fails=False):
        command = [sys.executable, "-m", "swarmlet", "-H", self.lab.host, "compose", *words]
        done = subprocess.run(
            command, cwd=self.new, env=self.environment, capture_output=True, text=True, timeout=300
        )
        output = done.stdout + done.stderr
        print(f"$ swarmlet compose {' '.join(words)}\n{output}")  # noqa: T201 - shown if a test fails
        assert (done.returncode != 0) == fails and "Traceback" not in output, output
        return output

    def kill_at(self, text, *words):
        """Runs the command until it prints the text."""
        command = [sys.executable, "-m", "swarmlet", "-H", self.lab.host, "compose", *words]
        with subprocess.Popen(command, cwd=self.new, env=self.environment, stdout=subprocess.PIPE) as process:
            is_reached = any(text.encode() in line for line in process.stdout)
            process.kill()
        assert is_reached

    def start_on_old_server(self):
        """Returns the listing of what the programs have stored."""
        self.docker("compose", "up", "--detach")
        insert = ("compose", "exec", "-T", "db", *psql("insert into rows select generate_series(1, 500)"))
        self.lab.until(lambda: self.docker(*insert, may_fail=True), "the rows", timeout=120)
        self.docker("compose", "exec", "-T", "web", "sh", "-ec", WORK)
        self.docker("compose", "run", "--rm", "-T", "admin", "sh", "-c", "echo orders >/exports/csv")
        return self.docker("compose", "exec", "-T", "web", "sh", "-c", LISTING)

    def inside(self, service, *command):
        return self.lab.swarmlet("service", "exec", f"{self.name}_{service}", *command)

    def sql(self, statement):
        script = 'until "$@" 2>/dev/null; do sleep 0.2; done'
        return self.inside("db", "sh", "-c", script, "sh", *psql(statement)).strip()

    def nodes(self):
        return {task["Node"] for key in ("db", "web") for task in self.lab.tasks(f"{self.name}_{key}")}

    def volumes(self):
        return {(row["Name"], row["Node"]) for row in self.lab.rows("volume", "ls")}

    def old_state(self):
        """All that the old engine has, and the files of its volumes."""
        root = self.docker("info", "--format", "{{.DockerRootDir}}").strip()
        listing = ("find", f"{root}/volumes", self.old, self.path, "-type", "f", "!", "-name", "metadata.db")
        files = self.lab.lab("exec", OLD, "--", *map(str, listing), "-printf", "%p %s %C@\n")
        return sorted(files.splitlines()), [
            self.docker(*kind, "-q") for kind in (("ps", "-a"), ("images",), ("volume", "ls"))
        ]


def psql(statement):
    return (f"{postgres.programs()}/psql", "-h", "/data", "-U", "postgres", "-Atc", statement)


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    image = tmp_path_factory.mktemp("postgres") / "image.tar"
    try:
        postgres.write_image(image)
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", "--managers", "1", "--workers", "1", runtime="docker") as lab:
        Lab.load(lab.directory).load_image(image, "registry.invalid/postgres:1")
        yield lab


@pytest.fixture
def engine(lab):
    """The socket of the old server's engine."""
    hosted = Lab.load(lab.directory)
    return hosted.backend.engine_url(next(node for node in hosted.layout.nodes if node.name == OLD))


@pytest.fixture
def computer(engine):
    """A folder with a short path, an environment with `docker` and `ssh`, and the old server's address."""
    if sshd.SSH is None or sshd.SSHD is None:
        pytest.skip("not installed: openssh-server")
    root = Path(tempfile.mkdtemp(prefix="swi-", dir="/tmp"))
    key = sshd.make_key(root / "key")
    laptop = sshd.Laptop(root, key)
    try:
        environment = laptop.environment | docker_client.install(root, engine)
        with sshd.running_sshd(root / "sshd", key, variables=f"DOCKER_HOST={engine}") as port:
            (root / "sshd/docker").symlink_to(docker_client.PROGRAMS / "docker")
            laptop.trust("127.0.0.1", port)
            yield root, environment, f"ssh://127.0.0.1:{port}"
    except EngineMissing as reason:
        pytest.skip(str(reason))
    finally:
        laptop.disconnect()
        shutil.rmtree(root)


def test_data_is_imported_from_a_server_that_has_become_a_node(lab, engine, computer):
    shop = MovingProject(lab, "blog", *computer[:2])
    stored = shop.start_on_old_server()

    assert "still write to the data: blog-db-1, blog-web-1" in shop.compose("import", engine, fails=True)
    shop.docker("compose", "stop")
    assert f"Would copy path {shop.old}/media to volume blog_dir-media on {OLD}" in shop.compose(
        "import", "--dry-run", engine
    )
    assert shop.volumes() == {("blog_data", OLD)}

    output = shop.compose("import", engine)
    assert "No copy is needed of volume blog_data" in output
    assert f"No copy is needed of path {shop.path}" in output
    assert 'NOT brought: nginx.conf: "up" sends what this folder has' in output
    assert "former data" not in shop.compose("import", engine)
    shop.docker("compose", "down")
    assert "NOT" not in shop.compose("up", "--pull", "never")

    assert shop.nodes() == {OLD}
    assert shop.sql("select count(*) from rows") == "500"
    assert shop.inside("web", "sh", "-c", LISTING) == stored
    assert shop.inside("web", "busybox", "cat", "/site/index", "/site/uploads/default.png") == "seconddefault"
    assert "orders" in shop.compose("run", "-T", "--pull", "never", "admin", "busybox", "cat", "/exports/csv")
    shop.compose("down")


def test_data_is_imported_over_ssh_from_a_non_node_server_even_after_a_first_up(lab, computer):
    root, environment, server = computer
    lab.swarmlet("swarm", "leave", node=OLD)
    lab.swarmlet("node", "rm", "--force", OLD)
    shop = MovingProject(lab, "shop", root, environment)
    stored = shop.start_on_old_server()
    shop.docker("compose", "stop")
    shop.compose("up", "--pull", "never")
    shop.sql("insert into rows values (-1)")
    before = shop.old_state()

    refusal = shop.compose("import", server, fails=True)
    assert "volume shop_data on manager1 has data already" in refusal
    shop.kill_at("to volume shop_dir-media", "import", "--replace", server)
    assert ("shop_data.swarmlet-import", "manager1") in shop.volumes()
    assert shop.sql("select count(*) from rows") == "1"

    output = shop.compose("import", "--replace", server)
    assert lab.tasks("shop_db") == []
    assert "NOT" not in shop.compose("up", "--pull", "never")
    assert shop.nodes() == {"manager1"}
    assert shop.sql("select count(*), min(n) from rows") == "500|1"
    assert shop.inside("web", "sh", "-c", LISTING) == stored
    assert shop.old_state() == before
    assert not any(name.endswith(".swarmlet-import") for name, _ in shop.volumes())

    (way_back,) = (
        line for line in output.splitlines() if "To return to it" in line and line.endswith(" shop_data")
    )
    lab.swarmlet(*way_back.partition("swarmlet ")[2].split(), timeout=180)
    assert shop.sql("select min(n) from rows") == "-1"
    shop.compose("down")

    # Without containers, only the user knows the folder. The project also gets another name.
    shop.docker("compose", "down")
    write(shop.new, {".env": f"ARCHIVE={shop.path}\nCOMPOSE_PROJECT_NAME=store"})
    shop.name = "store"
    assert "shop: choose one with --from-project" in shop.compose("import", server, fails=True)
    words = ("import", "--from-project", "shop", server)
    assert "--from-directory" in shop.compose(*words, fails=True)
    output = shop.compose(*words, "--replace", "--from-directory", str(shop.old))
    assert "NOT brought: anonymous volumes" in output
    shop.compose("up", "--pull", "never")

    assert shop.sql("select count(*) from rows") == "500"
    listed = shop.inside("web", "sh", "-c", LISTING).splitlines()
    assert [line for line in stored.splitlines() if line not in listed and "/sessions/" not in line] == []
