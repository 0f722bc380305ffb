"""The cases: ordinary programs, databases, and the releases of an internal service that are hard to judge."""

from dataclasses import replace

from tests.network import databases
from tests.programs import clients, images
from tests.programs.model import ANY, Alarms, Case, Expect, Step

_STACK_DEPLOY = "stack deploy --detach=false --resolve-image=never -c compose.yaml {case}"
_COMPOSE_UP = "compose up --pull=never"
_ROLLBACK = "service rollback {case}_app"
_PUBLISHED = ["${PUBLISHED}:8000"]
_ON_MANAGER = {"placement": {"constraints": ["node.role==manager"]}}
"""For what is not under test, so that the drain of the worker leaves it alone."""

_STARTS = Expect(outage_seconds=30, alarms=Alarms.DURING_COMMAND)
"""The client of a first deployment starts when the command returns, which may be before a program listens."""
_FAILS = Expect(statuses=[1], alarms=Alarms.ALLOWED)
_RECOVERS = Expect(alarms=Alarms.DURING_COMMAND)
_RESTARTS = Expect(outage_seconds=60)
"""A single replica stops first."""
_GOES_DOWN = replace(_FAILS, outage_seconds=ANY, serves=False)
_COMES_BACK = replace(_RECOVERS, outage_seconds=ANY)


def _service(command: str, replicas: int = 2, variables: dict | None = None, **keys: object) -> dict:
    """Returns a service that listens on HOST:PORT. Its command may use variables, and becomes process 1."""
    return {
        "image": images.name(),
        "command": ["sh", "-c", f"exec {command}".replace("$", "$$")],
        "environment": {"HOST": "0.0.0.0", "PORT": "8000", **(variables or {})},
        "deploy": {"replicas": replicas},
        **keys,
    }


def _caller(protocol: str, port: str = "8000") -> dict:
    return _service(
        f"python3 caller.py {protocol}", variables={"PORT": port}, ports=_PUBLISHED, deploy=_ON_MANAGER
    )


def _update(flag: str) -> str:
    return f"service update --no-resolve-image {flag} {{case}}_app"


_DEPLOY = Step("deploy", _STACK_DEPLOY, _STARTS)
_GOOD = _update("--env-add=VERSION=2")
_LOOPBACK = _update("--env-add=HOST=127.0.0.1")
_CRASH = _update("--args=false")


def _program(
    name: str,
    programs: list[str],
    services: dict,
    bad: str = _LOOPBACK,
    expect: tuple[Expect, Expect, Expect] = (Expect(), _FAILS, _RECOVERS),
    request: clients.Request = clients.http,
) -> Case:
    """Returns a case with all steps. `expect` is for good changes, the bad release, and the rollback."""
    steps = [
        _DEPLOY,
        Step("release", _GOOD, expect[0]),
        Step("bad release", bad, expect[1]),
        Step("rollback", _ROLLBACK, expect[2]),
    ]
    return Case(name, programs, services, steps, drain=expect[0], request=request)


def _web_server(
    name: str, program: str, command: str, request: clients.Request = clients.http, **keys: object
) -> Case:
    return _program(name, [program], {"app": _service(command, ports=_PUBLISHED, **keys)}, request=request)


_SINGLE = (_RESTARTS, _GOES_DOWN, _COMES_BACK)
_UNCHECKED = tuple(replace(expect, outage_seconds=15) for expect in (Expect(), _FAILS, _RECOVERS))
"""No port check covers UDP, so a task gets datagrams as soon as it runs."""
_REDIS = "redis-server --protected-mode no --save '' --port"
_FASTCGI = (
    "set $app app; fastcgi_pass $app:8000; "
    "fastcgi_param REQUEST_METHOD GET; fastcgi_param SCRIPT_FILENAME /apps/index.php;"
)
_DNSMASQ = "dnsmasq -k -C /dev/null --no-resolv --pid-file --port $PORT --txt-record=programs.invalid,ok"

_PROGRAMS = [
    _web_server("node", "node", "node server.js"),
    _web_server(
        "gunicorn", "wheels", "python3 -m gunicorn -b $HOST:$PORT web:wsgi", clients.http_sometimes_slow
    ),
    _web_server("uvicorn", "wheels", "python3 -m uvicorn --host $HOST --port $PORT --lifespan off web:asgi"),
    _web_server("java", "java", "java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp /classes Server"),
    _web_server("nginx", "nginx", "./nginx.sh 'return 200 ok;'", stop_signal="SIGQUIT"),
    _web_server("haproxy", "haproxy", "haproxy -W -db -f haproxy.cfg", stop_signal="SIGUSR1"),
    _program(
        "php-fpm",
        ["php-fpm", "nginx"],
        {
            "app": _service("php-fpm -n -y /apps/php-fpm.conf", stop_signal="SIGQUIT"),
            "front": _service(f"./nginx.sh '{_FASTCGI}'", ports=_PUBLISHED, deploy=_ON_MANAGER),
        },
    ),
    _program("grpc", ["wheels"], {"app": _service("python3 grpc_server.py"), "front": _caller("grpc")}),
    _program(
        "dnsmasq",
        ["dnsmasq"],
        {"app": _service(_DNSMASQ, ports=["${PUBLISHED}:8000/udp"])},
        _CRASH,
        _UNCHECKED,
        clients.dns,
    ),
    _program(
        "redis",
        ["redis"],
        {"app": _service(f"{_REDIS} $PORT", 1, ports=_PUBLISHED)},
        _CRASH,
        _SINGLE,
        clients.redis,
    ),
    _program(
        "worker",
        ["python", "redis"],
        {
            "app": _service("python3 worker.py"),
            "redis": _service(f"{_REDIS} 6379", ports=["${PUBLISHED}:6379"], deploy=_ON_MANAGER),
        },
        _CRASH,
        request=clients.job,
    ),
    _program(
        "json-lines",
        ["python"],
        {"app": _service("python3 json_lines.py", 1), "front": _caller("json")},
        _CRASH,
        _SINGLE,
    ),
]


def _database(name: str, volume: str, check: str, sql: str, variables: dict[str, str]) -> Case:
    """Returns a project of a database, a migration that waits until it is healthy, and a web page.

    The database has one replica, and its volume on the worker. So a drain must stop it, and may be reported.
    It has to come back with its data when the node does: the page reads the table of the migration.
    """
    client = {"image": images.name(name), "environment": {"SQL": sql}, "deploy": _ON_MANAGER}
    services = {
        "app": {
            "image": images.name(name),
            "command": "${SERVER:-" + databases.image(name).server + "}",
            "environment": {**variables, "VERSION": "${VERSION:-1}"},
            "volumes": [f"data:{volume}"],
            "healthcheck": {"test": ["CMD", *check.split()]},
            "deploy": {"placement": {"constraints": ["node.role==worker"]}},
        },
        "migrate": {
            **client,
            "entrypoint": [*sql.split(), "CREATE TABLE IF NOT EXISTS orders (id int)"],
            "depends_on": {"app": {"condition": "service_healthy"}},
        },
        "front": {
            **client,
            "entrypoint": ["httpd", "-f", "-p", "8000", "-h", "/www"],
            "stop_signal": "SIGKILL",
            "ports": _PUBLISHED,
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        },
    }
    steps = [
        Step("deploy", _COMPOSE_UP, _STARTS),
        Step("release", _COMPOSE_UP, _RESTARTS, {"VERSION": "2"}),
        Step("bad release", _COMPOSE_UP, _GOES_DOWN, {"VERSION": "3", "SERVER": "false"}),
        Step("rollback", "compose rollback", _COMES_BACK),
    ]
    drain = Expect(outage_seconds=ANY, alarms=Alarms.ALLOWED)
    return Case(name, [name], services, steps, drain, requests_per_second=1)


_DATABASES = [
    _database(
        "mysql",
        "/var/lib/mysql",
        "mysqladmin ping -h localhost",
        "mysql -h app -u shop -psecret --connect-timeout=3 -D shop -Ne",
        {"MYSQL_DATABASE": "shop", "MYSQL_USER": "shop", "MYSQL_PASSWORD": "secret"},
    ),
    _database(
        "postgres",
        "/var/lib/postgresql/data",
        "pg_isready",
        "psql postgresql://postgres:secret@app/shop?connect_timeout=3 -Atc",
        {"POSTGRES_DB": "shop", "POSTGRES_PASSWORD": "secret"},
    ),
]


def _internal(name: str, services: dict, *steps: Step, drain: Expect | None = None) -> Case:
    """Returns a case of three replicas behind a caller, without a published port or a health check."""
    return Case(name, ["python"], services, [_DEPLOY, *steps], drain)


_API = {"app": _service("python3 backend.py", 3), "front": _caller("http")}
_SCRAPED_API = {
    "app": _service("python3 backend.py", 3, {"METRICS": "9090"}),
    "front": _caller("http"),
    "scraper": _service("python3 scraper.py", deploy=_ON_MANAGER),
}
_REFUSED = replace(_FAILS, seconds=120, old_replicas=2, mentions=["8000", "{case}_front", "--no-port-check"])
_SUCCEEDS = Expect(outage_seconds=ANY, alarms=Alarms.DURING_COMMAND)
"""The probe may end a task, but only once."""

_RELEASES = [
    # `status` may name a port that has been awaited for 30 s. Each of the replicas takes 45 s.
    _internal(
        "late-api",
        _SCRAPED_API,
        Step("release", _update("--env-add=DELAY=45"), Expect(seconds=240, alarms=Alarms.DURING_COMMAND)),
    ),
    _internal("wrong-port", _API, Step("bad release", _update("--env-add=PORT=3000"), _REFUSED)),
    _internal("loopback-api", _SCRAPED_API, Step("bad release", _LOOPBACK, _REFUSED)),
    _internal(
        "moved-port",
        {
            "app": _service("python3 backend.py", 3, {"PORT": "${API_PORT:-8000}"}),
            "front": _caller("http", "${API_PORT:-8000}"),
        },
        Step("release", _STACK_DEPLOY, Expect(outage_seconds=10), {"API_PORT": "9000"}),
    ),
    # A wait of 30 s for each of the replicas cannot end within 90 s.
    _internal(
        "dropped-metrics", _SCRAPED_API, Step("release", _update("--env-rm=METRICS"), Expect(seconds=90))
    ),
    _internal(
        "empty-connection",
        {"app": _service("python3 json_lines.py", 3), "front": _caller("json")},
        Step("release", _GOOD, _SUCCEEDS),
        Step("rollback", _ROLLBACK, _SUCCEEDS),
        drain=_SUCCEEDS,
    ),
    Case(
        "loopback-first",
        ["python"],
        {"app": _service("python3 backend.py", 2, {"HOST": "127.0.0.1"}, ports=_PUBLISHED)},
        [Step("deploy", _STACK_DEPLOY, replace(_GOES_DOWN, statuses=[0, 1], alarms=Alarms.REQUIRED))],
    ),
]

CASES = {case.name: case for case in (*_DATABASES, *_PROGRAMS, *_RELEASES)}
"""In the order of their starts: those with the most steps come first."""
