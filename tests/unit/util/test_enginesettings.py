"""The engine's settings are found wherever the engine takes them from."""

import json
import subprocess

import pytest

from swarmlet.util import enginesettings
from swarmlet.util.enginesettings import EngineSettings


@pytest.fixture(autouse=True)
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(enginesettings, "DIRECTORY", tmp_path)
    monkeypatch.setattr(enginesettings, "UNIT_DIRECTORY", tmp_path)
    monkeypatch.setattr(enginesettings, "PID_FILE", tmp_path / "docker.pid")


def test_daemon_json_takes_precedence_over_the_systemd_unit(tmp_path):
    config = {"dns": ["192.0.2.1", "nonsense", 7], "proxies": {"https-proxy": "http://file:3128"}}
    (tmp_path / "daemon.json").write_text(json.dumps(config))
    unit = '[Service]\nEnvironment="HTTPS_PROXY=http://unit" "HTTP_PROXY=http://a%%40b@unit" no_proxy=.test\n'
    (tmp_path / "http-proxy.conf").write_text(unit)

    settings = EngineSettings()

    assert settings.nameservers() == ["192.0.2.1"]
    assert settings.proxies() == {"https": "http://file:3128", "http": "http://a%40b@unit", "no": ".test"}


def test_settings_are_read_from_the_flags_and_environment_of_dockerd(tmp_path):
    (tmp_path / "other.json").write_text('{"insecure-registries": ["r.test"]}')
    flags = ["--dns", "192.0.2.1", "--dns=192.0.2.2", f"--config-file={tmp_path / 'other.json'}"]
    flags += ["--cgroup-parent", "limited.slice"]
    with subprocess.Popen(
        ["dockerd", "-c", "echo; read line", *flags],
        executable="/bin/sh",
        env={"https_proxy": "http://own:3128"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        process.stdout.readline()
        (tmp_path / "docker.pid").write_text(str(process.pid))

        settings = EngineSettings()

        assert settings.nameservers() == ["192.0.2.1", "192.0.2.2"]
        assert settings.values("insecure-registries", "insecure-registry") == ["r.test"]
        assert settings.proxies() == {"https": "http://own:3128"}
        assert settings.cgroup_parent() == "limited.slice"
