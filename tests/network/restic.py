"""restic as an image, and the servers that it writes to: Garage for S3, and OpenSSH for SFTP."""

import io
import os
import re
import secrets
import shutil
import socket
import subprocess
import tarfile
import time
from pathlib import Path

from tests.engine.engine import EngineMissing, root_file_system

IMAGE = "swarmlet.invalid/restic:1"
PASSWORD = "pass'word \\n $HOME %s"
PASSPHRASE = "passphrase of the state"
_INSTALLED = "/var/cache/swarmlet/restic"
_PASSWORDS = f"RESTIC_PASSWORD={PASSWORD}\nSWARMLET_BACKUP_PASSPHRASE={PASSPHRASE}\n"


def program(name):
    """Returns the path of an installed program. Raises EngineMissing."""
    found = shutil.which(name, path=f"{_INSTALLED}/bin:{os.environ.get('PATH', '')}:/usr/sbin")
    if found is None:
        raise EngineMissing(f"not installed: {name}; .ci/run installs restic, Garage and OpenSSH")
    return found


def write_image(file: Path) -> None:
    """A root file system with what restic's own image has: busybox, ssh and restic."""
    ssh = program("ssh")
    linked = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", ssh], text=True))
    with (
        tarfile.open(fileobj=io.BytesIO(root_file_system())) as base,
        tarfile.open(file, "w", dereference=True) as image,
    ):
        for entry in base:
            image.addfile(entry, base.extractfile(entry) if entry.isfile() else None)
        image.add(program("restic"), "bin/restic")
        image.add(program("busybox"), "bin/dd")
        for path in (ssh, *linked):
            image.add(path)


def gateway(lab):
    """This machine's address in the network of a lab of hosts."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((lab.layout.nodes[0].address, 9))
        return probe.getsockname()[0]


class _Server:
    """`url` is for --backup-to, `credentials` the content of the secret."""

    url = credentials = ""

    def __init__(self, directory: Path, address: str):
        directory.mkdir(exist_ok=True)
        self.directory, self.address, self.port = directory, address, _free_port(address)
        self._command, self._process = [], None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        log = self.directory / "log"
        with log.open("ab") as output:
            self._process = subprocess.Popen(self._command, stdout=output, stderr=output)
        deadline = time.monotonic() + 60
        while True:
            with socket.socket() as probe:
                if probe.connect_ex((self.address, self.port)) == 0:
                    return
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                raise AssertionError(log.read_text())
            time.sleep(0.05)

    def stop(self):
        self._process.kill()
        self._process.wait()


class Garage(_Server):
    def __init__(self, directory: Path, address: str):
        super().__init__(directory, address)
        config = directory / "garage.toml"
        config.write_text(
            f'metadata_dir = "{directory}/meta"\ndata_dir = "{directory}/data"\nreplication_factor = 1\n'
            f'compression_level = "none"\nrpc_bind_addr = "127.0.0.1:{_free_port("127.0.0.1")}"\n'
            f'rpc_secret = "{secrets.token_hex(32)}"\n'
            f'[s3_api]\ns3_region = "us-east-1"\napi_bind_addr = "{address}:{self.port}"\n'
        )
        self._garage = [program("garage"), "-c", str(config)]
        self._command = [*self._garage, "server"]
        self.url = f"s3:http://{address}:{self.port}/backups"
        self._key = {
            "AWS_ACCESS_KEY_ID": f"GK{secrets.token_hex(12)}",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(32),
        }
        self.credentials = _PASSWORDS + "".join(f"{name}={value}\n" for name, value in self._key.items())
        self.environment = {**self._key, "RESTIC_PASSWORD": PASSWORD, "RESTIC_REPOSITORY": self.url}

    def __enter__(self):
        self.start()
        try:
            node = self.garage("node", "id", "-q").strip().partition("@")[0]
            self.garage("layout", "assign", "-z", "test", "-c", "10G", node)
            self.garage("layout", "apply", "--version", "1")
            self.garage("bucket", "create", "backups")
            self.garage("key", "import", "--yes", "-n", "test", *self._key.values())
            self.garage("bucket", "allow", "--read", "--write", "--owner", "backups", "--key", "test")
        except BaseException:
            self.stop()
            raise
        return self

    def garage(self, *words):
        done = subprocess.run([*self._garage, *words], capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def restic(self, *words) -> bytes:
        """Runs restic by hand, on this machine."""
        command = [program("restic"), "--no-cache", *words]
        done = subprocess.run(command, env=self.environment, capture_output=True, timeout=120)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout


class Sshd(_Server):
    """Serves SFTP only, to this user with a key of its own. The repository is `self.repository`."""

    def __init__(self, directory: Path, address: str):
        super().__init__(directory, address)
        for name in ("host", "client"):
            subprocess.run(
                ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / name], check=True
            )
        Path("/run/sshd").mkdir(exist_ok=True)
        config = directory / "sshd_config"
        config.write_text(
            f"ListenAddress {address}:{self.port}\nHostKey {directory}/host\nPidFile none\nStrictModes no\n"
            f"AuthorizedKeysFile {directory}/client.pub\nPasswordAuthentication no\nDisableForwarding yes\n"
            "Subsystem sftp internal-sftp\nForceCommand internal-sftp\n"
        )
        self._command = [program("sshd"), "-D", "-e", "-f", str(config)]
        self.repository = directory / "repository"
        self.url = f"sftp://root@{address}:{self.port}/{self.repository}"
        host_key = f"[{address}]:{self.port} {(directory / 'host.pub').read_text()}"
        self.credentials = _PASSWORDS + (directory / "client").read_text() + host_key


def _free_port(address):
    with socket.create_server((address, 0)) as listener:
        return listener.getsockname()[1]
