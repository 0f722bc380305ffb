"""Features that `docker stack` lacks are read as by `docker compose config`."""

import pytest

from swarmlet.compose import envfile
from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.compose_files import a_project


def with_dotenv(text):
    return a_project("services: {web: {image: a, user: '${A-unset}'}}", files={".env": text}, H="host")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (r'A="ab\cd\w"', r"ab\cd\w"),
        (r'A="\a\b\f\v\t\n\r \0123 \101 \x41"', "\a\b\f\v\t\n\r S \\101 \\x41"),
        (r'A="a\\b\\$H \$H \"x\" it\'s"', r"""a\b\host $H "x" it\'s"""),
        (r"A='Let\'s go!'", "Let's go!"),
        (r"A='a\nb\\c $H'", r"a\nb\\c $H"),
        ("A=pa$@${H}", "pa$@host"),
        ("A=#secret", "#secret"),
        ("A=a#b # c", "a#b"),
        ("A='one\ntwo' # c", "one\ntwo"),
        ("1ST=a\nLIST[0]=b\nÄ=c\nA=d", "d"),
        ("A=1\nA=${A}2", "12"),
        ("H=mine\nA=$H", "host"),
    ],
)
def test_dotenv_values_are_parsed_as_by_docker_compose(text, value):
    assert with_dotenv(text).section("services")["web"]["user"] == value


def test_a_windows_directory_may_end_in_a_backslash():
    assert with_dotenv("A='C:\\data\\'\nB='b'").section("services")["web"]["user"] == "C:\\data\\"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("B=1\n\nA=${X:?set it}", ".env:3: required variable X is missing a value: set it"),
        ("A=hid${den", ".env:1: invalid interpolation format for A"),
    ],
)
def test_a_value_of_dotenv_that_cannot_be_expanded_is_refused(text, message):
    with pytest.raises(ComposeError) as raised:
        with_dotenv(text)

    assert message in str(raised.value)
    assert "hid" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "warning"),
    [("A=pa$word", 'The "word" variable is not set'), ("A= # set me", envfile.NO_COMMENT)],
)
def test_suspicious_dotenv_values_get_a_warning(text, warning):
    (found,) = with_dotenv(text).warnings

    assert warning in found


@pytest.mark.parametrize(
    ("base", "own", "result"),
    [
        ("read_only: true, init: true", "read_only: false, init: false", "init: false"),
        ("environment: {A: 1, B: 2, C: 3}", "environment: {A: '', B: }", "environment: {A: '', B: , C: 3}"),
        ("command: [a], entrypoint: b, user: c", "command: [], entrypoint: '', user: ''", ""),
        (
            "stop_grace_period: 5s, oom_score_adj: 5",
            "stop_grace_period: 0s, oom_score_adj: 0",
            "stop_grace_period: 0s",
        ),
        ("pids_limit: 5, cpus: 1", "pids_limit: 0", "cpus: 1"),
        ("dns: [1.1.1.1], labels: {a: b}", "dns: [], labels: {}", "dns: [1.1.1.1], labels: {a: b}"),
        ("cap_add: [A, B]", "cap_add: [A, C]", "cap_add: [A, B, C]"),
        ("healthcheck: {test: a}", "healthcheck: {disable: true}", "healthcheck: {disable: true}"),
        ("healthcheck: {disable: true}", "healthcheck: {disable: false, test: a}", "healthcheck: {test: a}"),
        (
            "networks: {n: {aliases: [a]}}",
            "networks: {n: {aliases: [b]}}",
            "networks: {n: {aliases: [a, b]}}",
        ),
        ("networks: {n: {aliases: [a]}}", "networks: [n]", "networks: {n: {aliases: [a]}}"),
        ("secrets: [a]", "secrets: [{source: b, target: /run/secrets/a}]", None),
        ("secrets: [a]", "secrets: [{source: a, target: b}]", "secrets: [a, {source: a, target: b}]"),
        ("environment: {A: base}", "env_file: a.env", "environment: {A: base, B: file}"),
        ("env_file: a.env", "environment: {A: ''}", "environment: {A: '', B: file}"),
        (
            "ports: [&p {mode: host, target: 1, published: 1, host_ip: 127.0.0.1}]",
            "ports: [&q {<<: *p, host_ip: 127.0.0.2}]",
            "ports: [*p, *q]",
        ),
    ],
)
def test_an_extending_service_overrides_its_base(base, own, result):
    text = f"""
    services:
      base: {{image: a, {base}}}
      own: {{extends: base, {own}}}
      result: {{image: a, {own if result is None else result}}}
    """

    services = a_project(text, files={"a.env": "A=file\nB=file"}).section("services")

    assert services["own"] == services["result"]


@pytest.mark.parametrize("key", ["web: {", "child: {extends: web, "])
def test_merging_files_keeps_every_host_address_of_a_port(key):
    base = "web: {image: a, ports: ['192.0.2.1:53:53', '192.0.2.2:53:53']}"
    later = key + "ports: ['80:80']}"
    texts = [f"{base}, {later}"] if "extends" in key else [base, later]

    services = a_project(*(f"services: {{{text}}}" for text in texts)).section("services")

    ports = services[key.partition(":")[0]]["ports"]
    assert [port.get("host_ip") for port in ports] == ["192.0.2.1", "192.0.2.2", None]
