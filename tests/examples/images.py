"""Stand-ins for the official images that the examples name: other builds of the same programs.

Their paths, variables and users are those of the official images; their versions and entry scripts are not.
What has to be downloaded is kept below /var/cache/swarmlet/examples: remove that to have it made anew.
"""

import fcntl
import hashlib
import io
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from dataclasses import dataclass
from pathlib import Path

from tests.engine.engine import EngineMissing, root_file_system
from tests.network import databases

EXAMPLES = Path(__file__).parents[2] / "examples"
_CACHE = Path("/var/cache/swarmlet/examples")
_PATH = "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_WORDPRESS_ENTRY = """#!/bin/sh
set -e
[ -e index.php ] || tar -cC /usr/src/wordpress --owner www-data --group www-data . | tar -x
. /etc/apache2/envvars
mkdir -p $APACHE_RUN_DIR $APACHE_LOCK_DIR
rm -f $APACHE_PID_FILE
exec apache2 -DFOREGROUND
"""
_WORDPRESS_CONFIG = """<?php
foreach (['HOST', 'NAME', 'USER'] as $name) define("DB_$name", getenv("WORDPRESS_DB_$name"));
define('DB_PASSWORD', trim(file_get_contents(getenv('WORDPRESS_DB_PASSWORD_FILE'))));
define('DB_CHARSET', 'utf8mb4');
// A test asks nobody for updates.
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') == 'https') $_SERVER['HTTPS'] = 'on';
eval(getenv('WORDPRESS_CONFIG_EXTRA'));
require_once __DIR__ . '/wp-settings.php';
"""


@dataclass
class Image:
    root: Path
    """The tar of its files."""
    changes: list[str]
    """The instructions of a Dockerfile that the files lack."""

    def import_command(self, name):
        return ["docker", "import", *(f"--change={change}" for change in self.changes), str(self.root), name]


def postgres(directory):
    databases.write_root("postgres", directory / "postgres.tar")
    return Image(directory / "postgres.tar", databases.image("postgres").changes())


def mariadb(directory):
    databases.write_root("mariadb", directory / "mariadb.tar")
    return Image(directory / "mariadb.tar", databases.image("mariadb").changes())


def redis(directory):
    # Redis is one program with several names. This one's package starts no service.
    server = shutil.which("redis-check-rdb")
    if server is None:
        raise EngineMissing("not installed: redis-tools")
    # As in the official image, it takes connections from other hosts.
    entry = '#!/bin/sh\nexec "$@" --protected-mode no\n'
    _write_root(directory / "redis.tar", {"/usr/bin/redis-server": server}, {"/bin/entry": entry})
    return Image(directory / "redis.tar", [_PATH, "VOLUME /data", "WORKDIR /data", 'ENTRYPOINT ["entry"]'])


def python(directory, requirements):
    """Has the tests' own Python. Its pip finds the wheels in the image, since lab hosts reach no index."""
    program, library = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib")).resolve()
    (pip,) = Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or library / "ensurepip/_bundled").glob(
        "pip-*.whl"
    )

    def download(folder):
        _run(sys.executable, "-m", "pip", "download", "--only-binary=:all:", "-r", requirements, "-d", folder)

    unneeded = re.compile(
        r"EXTERNALLY-MANAGED|config-.*|test|sitecustomize.py|site-packages|idlelib|pydoc_data"
    )
    paths = [program, pip, *(each for each in library.iterdir() if not unneeded.fullmatch(each.name))]
    paths.append("/usr/share/zoneinfo/UTC")
    # Wheels for any Linux are linked with these, which the C library has absorbed.
    for name in ("dl.so.2", "pthread.so.0", "rt.so.1", "resolv.so.2"):
        paths += Path("/lib").glob(f"*-linux-gnu/lib{name}")
    files = {str(path): path for path in paths}
    files["/wheels"] = _cached("wheels", program.name + requirements.read_text(), download)
    texts = {
        "/usr/local/bin/python": f'#!/bin/sh\nexec {program} "$@"\n',
        "/usr/local/bin/pip": f'#!/bin/sh\nexec {program} {pip}/pip "$@"\n',
    }
    _write_root(directory / "python.tar", files, texts)
    return Image(
        directory / "python.tar",
        [
            f"{_PATH}:{program.parent}",
            "ENV PIP_NO_INDEX=1 PIP_ROOT_USER_ACTION=ignore PIP_FIND_LINKS=/wheels LANG=C.UTF-8",
        ],
    )


def wordpress():
    script = """
        rm /usr/share/wordpress/wp-config.php /usr/share/wordpress/.htaccess /var/www/html/index.html
        find /usr/share/wordpress -xtype l -delete
        cp -rL /usr/share/wordpress /usr/src/wordpress
        mv /wp-config.php /usr/src/wordpress
        rm -r /usr/share/wordpress
        chown www-data: /var/www/html
        ln -sf /dev/stderr /var/log/apache2/error.log
    """
    texts = {"usr/local/bin/entry": _WORDPRESS_ENTRY, "wp-config.php": _WORDPRESS_CONFIG}
    packages = ["wordpress", "apache2", "libapache2-mod-php", "php-xml", "curl"]
    changes = [_PATH, "VOLUME /var/www/html", "WORKDIR /var/www/html", 'CMD ["entry"]']
    return Image(_debian("wordpress", packages, script, texts), changes)


def postgres_on_debian(dockerfile):
    """It has the packages that the Dockerfile installs already, since lab hosts reach no mirror."""
    packages = re.search(r"--no-install-recommends ([\w -]+)", dockerfile.read_text())[1].split()
    script = """
        rm -rf /var/lib/postgresql/17 /etc/postgresql/17 /usr/lib/postgresql/17/lib/bitcode
        rm -f /usr/lib/*/libLLVM* /usr/lib/*/libz3* /usr/lib/postgresql/17/lib/llvmjit*
        install -d -o postgres -g postgres -m 1777 /var/lib/postgresql/data /run/postgresql
    """
    changes = [f"{_PATH}:/usr/lib/postgresql/17/bin", "ENV LANG=C.UTF-8", "VOLUME /var/lib/postgresql/data"]
    return Image(_debian("postgres", ["postgresql-17", *packages], script, {}), changes)


def etcd_on_debian(dockerfile):
    """It has the packages that the Dockerfile installs already, and NATS as a second clustered program."""
    packages = re.search(r"--no-install-recommends ([\w -]+)", dockerfile.read_text())[1].split()
    # A restarted member of Debian 13's NATS 2.10 sometimes never catches up, also outside of containers.
    texts = {
        "etc/apt/sources.list.d/sid.list": f"deb {_mirror()} sid main\n",
        "etc/apt/preferences.d/sid": "Package: *\nPin: release n=sid\nPin-Priority: 100\n",
    }
    packages += ["systemd-standalone-sysusers/trixie", "nats-server/sid"]
    return Image(_debian("etcd", packages, "", texts), [_PATH])


def _write_root(file, files, texts):
    """Writes busybox, the files by their names in the image, the libraries that they need, and the texts."""
    sources = [Path(source) for source in files.values()]
    programs = [source for source in sources if source.is_file() and os.access(source, os.X_OK)]
    programs += [module for source in sources for module in source.glob("*.so")]
    linked = subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout
    libraries = re.findall(r"(/\S+) \(0x", linked)
    files = files | {os.path.normpath(library): library for library in libraries}
    texts = texts | {"/etc/passwd": "root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/nonexistent:/bin/false\n"}
    with (
        tarfile.open(fileobj=io.BytesIO(root_file_system())) as base,
        # Each engine would compress a plain tar while it imports it.
        tarfile.open(file, "w:gz", compresslevel=0, dereference=True) as root,
    ):
        for entry in (each for each in base if f"/{each.name}" not in texts):
            root.addfile(entry, base.extractfile(entry) if entry.isfile() else None)
        for name, source in files.items():
            root.add(source, name)
        for name, text in texts.items():
            entry = tarfile.TarInfo(name.lstrip("/"))
            entry.size, entry.mode = len(text), 0o755
            root.addfile(entry, io.BytesIO(text.encode()))


def _debian(name, packages, script, texts):
    """Returns the tar of Debian 13 with the packages and the texts, after the script has run in it."""
    if shutil.which("debootstrap") is None:
        raise EngineMissing("not installed: debootstrap")

    def bootstrap(root):
        _run("unshare", "--mount", "debootstrap", "--variant=minbase", "trixie", root, _mirror())

    def install(folder):
        root = folder / "root"
        _run("cp", "-a", _cached("trixie", "", bootstrap), root)
        for path, text in {**texts, "usr/sbin/policy-rc.d": "#!/bin/sh\nexit 101\n"}.items():
            (root / path).write_text(text)
            (root / path).chmod(0o755)
        words = ("install", "-y", "--no-install-recommends", *packages)
        # This machine's apt knows the way to the mirror.
        apt = ("apt-get", "-o", f"Dir={root}", "-o", f"Dir::State::status={root}/var/lib/dpkg/status")
        _run(*apt, "update")
        _run(*apt, *words, "--download-only")
        inside = f"""
            DEBIAN_FRONTEND=noninteractive apt-get -o Dpkg::Options::=--force-unsafe-io {" ".join(words)}
            {script}
            rm -rf /etc/apt/sources.list* /var/lib/apt/lists/* /var/cache/apt/* /usr/share/doc
        """
        _run("unshare", "--pid", "--fork", "--mount-proc", f"--root={root}", "sh", "-ec", inside)
        _run("tar", "--numeric-owner", "-cf", folder / "root.tar", "-C", root, ".")
        shutil.rmtree(root)

    return _cached(name, repr((packages, script, texts)), install) / "root.tar"


def _mirror():
    sources = ("--format", "$(REPO_URI)", "Created-By: Packages", "Origin: Debian", "Component: main")
    listed = _run("apt-get", "indextargets", *sources) if shutil.which("apt-get") else ""
    mirrors = [url for url in listed.split() if "-security" not in url]
    if not mirrors:
        raise EngineMissing("apt has no source of Debian's packages: apt-get update")
    return mirrors[0]


def _cached(name, recipe, make):
    """Returns the folder that `make` has filled, now or in an earlier run with the same recipe."""
    folder = _CACHE / f"{name}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with (_CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            new = _CACHE / f"{name}.new"
            shutil.rmtree(new, ignore_errors=True)
            new.mkdir()
            make(new)
            new.rename(folder)
    return folder


def _run(*words):
    environment = {**os.environ, "LC_ALL": "C.UTF-8"}
    done = subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode == 0, f"{words}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout
