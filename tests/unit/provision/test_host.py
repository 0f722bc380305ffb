"""What a host is told before anything is installed, and the script that it gets."""

import subprocess
from pathlib import Path

import pytest

import swarmlet
from swarmlet.client.remote import session
from swarmlet.provision import host as hosts
from swarmlet.provision.host import Host, Login, StepFailed

SCRIPT = "swarmlet/install/files/bootstrap.sh"
CHECKOUT = Path(swarmlet.__file__).parents[1]


@pytest.fixture
def host():
    host = Host(session.parse("root@192.0.2.11"))
    host.login = Login("root", True, "192.0.2.11")
    return host


@pytest.mark.parametrize(
    ("distribution", "tool"),
    [
        ("Ubuntu 22.04.5 LTS", "add-apt-repository"),
        ("Linux Mint 21.3", "add-apt-repository"),
        ("Rocky Linux 9.6 (Blue Onyx)", "dnf"),
        ("AlmaLinux 8.10 (Cerulean Leopard)", "dnf"),
        ("Red Hat Enterprise Linux 9.4 (Plow)", "dnf"),
        ("Amazon Linux 2023.7.20250414", "dnf"),
        ("openSUSE Leap 15.6", "zypper"),
        ("Debian GNU/Linux 11 (bullseye)", ""),
        ("Amazon Linux 2", ""),
        ("Oracle Linux Server 7.9", ""),
        ("", ""),
    ],
)
def test_the_advice_for_an_old_python_names_only_the_distributions_own_tool(host, distribution, tool):
    host._facts = {"distribution": distribution, "old_python": "yes"}

    with pytest.raises(StepFailed, match=r"older than 3\.11") as refusal:
        host.check_python()

    named = [name for name in ("add-apt-repository", "dnf", "zypper") if name in str(refusal.value)]
    assert named == tool.split()


def test_a_script_with_crlf_line_endings_is_sent_with_lf(host, tmp_path, monkeypatch):
    script, sent = (CHECKOUT / SCRIPT).read_bytes(), []
    (tmp_path / "files").mkdir()
    (tmp_path / "files/bootstrap.sh").write_bytes(script.replace(b"\n", b"\r\n"))

    def run(_destination, _command, stdin):
        sent.append(stdin)
        return session.Completed(0, b"swarmlet:boot=1\n", "")

    monkeypatch.setattr(hosts.resources, "files", lambda _: tmp_path)
    monkeypatch.setattr(session, "run", run)

    host.boot_id()

    assert sent == [script]


@pytest.mark.integration
@pytest.mark.skipif(not (CHECKOUT / ".git").exists(), reason="needs a clone")
def test_git_for_windows_keeps_the_line_endings(tmp_path):
    git = ["git", "-c", "core.autocrlf=true", "-c", f"safe.directory={CHECKOUT}"]

    subprocess.run([*git, "checkout-index", f"--prefix={tmp_path}/", SCRIPT], cwd=CHECKOUT, check=True)

    assert b"\r" not in (tmp_path / SCRIPT).read_bytes()
