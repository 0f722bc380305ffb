"""What a host is told before anything is installed, and the script that it gets."""

import subprocess
from pathlib import Path

import pytest

import swarmlet
from swarmlet.client.remote import session
from swarmlet.install.release import parts
from swarmlet.provision.host import Host, Login, StepFailed

SCRIPT = "swarmlet/install/files/bootstrap.sh"
CHECKOUT = Path(swarmlet.__file__).parents[1]


@pytest.fixture
def host():
    host = Host(session.parse("root@192.0.2.11"))
    host.login = Login("root", True, "192.0.2.11")
    return host


def test_an_unsupported_host_is_refused_before_a_release_is_built(host):
    host._facts = {"machine": "armv7l", "unsupported": "its processor is armv7l"}

    with pytest.raises(StepFailed, match=r'"check the host": its processor is armv7l$'):
        host.build_release()


def test_a_script_with_crlf_line_endings_is_sent_with_lf(host, tmp_path, monkeypatch):
    script, sent = (CHECKOUT / SCRIPT).read_bytes(), []
    (tmp_path / "files").mkdir()
    (tmp_path / "files/bootstrap.sh").write_bytes(script.replace(b"\n", b"\r\n"))

    def run(_destination, _command, stdin):
        sent.append(stdin)
        return session.Completed(0, b"swarmlet:boot=1\n", "")

    monkeypatch.setattr(parts.resources, "files", lambda _: tmp_path)
    monkeypatch.setattr(session, "run", run)

    host.boot_id()

    assert sent == [script]


@pytest.mark.integration
@pytest.mark.skipif(not (CHECKOUT / ".git").exists(), reason="needs a clone")
def test_git_for_windows_keeps_the_line_endings(tmp_path):
    git = ["git", "-c", "core.autocrlf=true", "-c", f"safe.directory={CHECKOUT}"]

    subprocess.run([*git, "checkout-index", f"--prefix={tmp_path}/", SCRIPT], cwd=CHECKOUT, check=True)

    assert b"\r" not in (tmp_path / SCRIPT).read_bytes()
