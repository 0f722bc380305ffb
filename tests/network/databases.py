"""PostgreSQL, MariaDB and MySQL as images that behave like the official ones, with entry scripts of our own.

SWARMLET_TEST_ENTRY_SCRIPTS may name a folder with other scripts, such as the official ones: the files in its
`postgres`, `mariadb` and `mysql` then go to /usr/local/bin, beside a docker-entrypoint.sh.
"""

import io
import os
import re
import shutil
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path

from tests.engine.engine import EngineMissing, root_file_system
from tests.network import postgres

INSTALLED = Path("/var/cache/swarmlet")
NEW_POSTGRES = "postgres-new"
"""The programs of version 18, where the other images have Debian's."""
_POSTGRES_PROGRAMS = (
    "postgres",
    "initdb",
    "pg_ctl",
    "psql",
    "pg_dump",
    "pg_dumpall",
    "pg_restore",
    "pg_isready",
)
_START = """#!/bin/bash
set -e
shopt -s nullglob
[ "$(id -u)" != 0 ] || { mkdir -p $DATA; chown -R $OWNER $DATA; exec setpriv --reuid $OWNER "$0" "$@"; }
setting() { local file=$1_FILE; if [ -n "${!file}" ]; then cat "${!file}"; else echo "${!1}"; fi; }
"""
_POSTGRES_ENTRY = """
if [ ! -e $PGDATA/PG_VERSION ]; then
  export PGUSER=${POSTGRES_USER:-postgres} PGPASSWORD=$(setting POSTGRES_PASSWORD)
  initdb -U $PGUSER --pwfile <(echo "$PGPASSWORD") --no-sync $POSTGRES_INITDB_ARGS
  echo "host all all all scram-sha-256" >>$PGDATA/pg_hba.conf
  pg_ctl -w -o "-h ''" start
  psql -d postgres -c "CREATE DATABASE $POSTGRES_DB"
  for file in /docker-entrypoint-initdb.d/*.sql; do psql -v ON_ERROR_STOP=1 -d $POSTGRES_DB -f $file; done
  for file in /docker-entrypoint-initdb.d/*.sh; do . $file; done
  pg_ctl -w stop
fi
exec "$@"
"""
_MYSQL_ENTRY = """
for name in ${!MARIADB_*}; do declare MYSQL_${name#MARIADB_}="${!name}"; done
if [ ! -e $DATA/mysql ]; then
  INSTALL
  "$@" --skip-networking &
  until CLIENT -uroot -e 'SELECT 1'; do sleep 0.2; done
  check=$RANDOM$RANDOM root=$(setting MYSQL_ROOT_PASSWORD)
  printf '[client]\\nuser=healthcheck\\npassword=%s\\n' $check >$DATA/.my-healthcheck.cnf
  {
    echo "CREATE DATABASE $MYSQL_DATABASE; USE $MYSQL_DATABASE;
      CREATE USER healthcheck@localhost IDENTIFIED BY '$check';
      CREATE USER $MYSQL_USER IDENTIFIED BY '$(setting MYSQL_PASSWORD)';
      GRANT ALL ON $MYSQL_DATABASE.* TO $MYSQL_USER;"
    cat /dev/null /docker-entrypoint-initdb.d/*.sql
    echo "ALTER USER root@localhost IDENTIFIED BY '${root:-$RANDOM$RANDOM}';"
  } | CLIENT -uroot
  for file in /docker-entrypoint-initdb.d/*.sh; do . $file; done
  kill $!; wait
fi
exec "$@"
"""
_MARIADB_CHECK = """#!/bin/sh
[ "$(mariadb --defaults-extra-file=$DATA/.my-healthcheck.cnf -Ne 'SELECT @@skip_networking')" = 0 ]
"""
_MYSQL_CONFIG = """[client]
socket=/run/mysqld/mysqld.sock
[mysqld]
socket=/run/mysqld/mysqld.sock
pid-file=/run/mysqld/mysqld.pid
datadir=/var/lib/mysql
skip-name-resolve
character-set-server=utf8mb4
performance-schema=OFF
innodb-buffer-pool-size=32M
"""


@dataclass
class Image:
    kind: str
    server: str
    volume: str
    """The path that the image declares."""
    variables: dict

    def changes(self):
        """The instructions of a Dockerfile that the root file system lacks."""
        variables = {"PATH": "/usr/local/bin:/usr/bin:/bin", **self.variables}
        return [
            *(f"ENV {name}={value}" for name, value in variables.items()),
            f"VOLUME {self.volume}",
            'ENTRYPOINT ["docker-entrypoint.sh"]',
            f'CMD ["{self.server}"]',
        ]

    def import_command(self, file, name):
        return ["docker", "import", *(f"--change={change}" for change in self.changes()), str(file), name]


def _postgres_image(volume, data):
    path = f"/usr/local/bin:/usr/bin:/bin:{postgres.programs()}"
    variables = {"PATH": path, "PGDATA": data, "DATA": data, "OWNER": "postgres", "LANG": "C.UTF-8"}
    return Image("postgres", "postgres", volume, variables)


def image(name):
    """Returns an image's settings. `postgres` has the official paths up to 17, its variants those of 18."""
    if name == "postgres":
        return _postgres_image("/var/lib/postgresql/data", "/var/lib/postgresql/data")
    if name in ("postgres18", NEW_POSTGRES):
        later = _postgres_image("/var/lib/postgresql", "/var/lib/postgresql/18/docker")
        later.variables["PG_MAJOR"] = "18"
        if name == NEW_POSTGRES:
            later.variables["PATH"] = f"/usr/local/bin:/usr/bin:/bin:{INSTALLED}/postgres/bin"
        return later
    server = "mariadbd" if name == "mariadb" else "mysqld"
    return Image(name, server, "/var/lib/mysql", {"DATA": "/var/lib/mysql", "OWNER": "mysql"})


def write_root(kind, file: Path) -> None:
    """Writes the root file system of postgres, mariadb, mysql or NEW_POSTGRES. Raises EngineMissing."""
    files, texts = {"postgres": _postgres, NEW_POSTGRES: _new_postgres, "mariadb": _mariadb, "mysql": _mysql}[
        kind
    ]()
    files |= {f"/usr/bin/{name}": shutil.which(name) for name in ("bash", "setpriv", "sed", "find")}
    if scripts := os.environ.get("SWARMLET_TEST_ENTRY_SCRIPTS"):
        files |= {
            f"/usr/local/bin/{script.name}": script for script in Path(scripts, image(kind).kind).glob("*")
        }
    for program in [Path(source) for source in files.values() if Path(source).is_file()]:
        linked = subprocess.run(["ldd", program], capture_output=True, text=True).stdout
        for library in map(os.path.normpath, re.findall(r"(/\S+) \(0x", linked)):
            files[library.replace(str(INSTALLED / "mysql"), "/usr")] = library
    texts["/etc/passwd"] = (
        "root:x:0:0::/root:/bin/sh\npostgres:x:70:70::/:/bin/sh\nmysql:x:71:71::/:/bin/sh\n"
    )
    texts["/etc/group"] = "root:x:0:\npostgres:x:70:\nmysql:x:71:\n"
    applets = subprocess.check_output(["busybox", "--list"], text=True).split()
    with (
        tarfile.open(fileobj=io.BytesIO(root_file_system())) as base,
        tarfile.open(file, "w", dereference=True) as root,
    ):

        def add(name, data=b"", **fields):
            entry = tarfile.TarInfo(name.lstrip("/"))
            for field, value in {"size": len(data), "mode": 0o755, **fields}.items():
                setattr(entry, field, value)
            root.addfile(entry, io.BytesIO(data))

        for entry in base:
            if entry.isdir() or entry.name == "bin/busybox":
                root.addfile(entry, base.extractfile(entry) if entry.isfile() else None)
        for applet in set(applets) - {"busybox"}:
            add(f"bin/{applet}", type=tarfile.SYMTYPE, linkname="busybox")
        add("bin/bash", type=tarfile.SYMTYPE, linkname="/usr/bin/bash")
        add("usr/bin/env", type=tarfile.SYMTYPE, linkname="/bin/busybox")
        for folder in ("run/mysqld", "var/run/postgresql", "docker-entrypoint-initdb.d", "var/tmp"):
            add(folder, type=tarfile.DIRTYPE, mode=0o1777)
        add("var/lib/postgresql", type=tarfile.DIRTYPE, mode=0o1777, uid=70)
        for name, text in texts.items():
            if name not in files:
                add(name, text.encode())
        for name, source in files.items():
            root.add(
                source, name, filter=lambda entry: None if f"/{entry.name}" in texts.keys() - files else entry
            )


def _postgres():
    binaries = postgres.programs()
    sample = Path(f"/usr/share/postgresql/{binaries.parent.name}/postgresql.conf.sample")
    paths = [
        *(binaries / name for name in _POSTGRES_PROGRAMS),
        *(binaries.parent / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")),
        f"/usr/share/postgresql/{binaries.parent.name}",
        "/usr/share/zoneinfo/UTC",
        "/usr/lib/locale/C.utf8",
    ]
    return {str(path): path for path in paths}, {
        str(sample): sample.read_text() + "listen_addresses = '*'\n",
        "/usr/local/bin/docker-entrypoint.sh": _START + _POSTGRES_ENTRY,
    }


def _new_postgres():
    prefix = _installed("postgres")
    sample = prefix / "share/postgresql.conf.sample"
    paths = [
        *(prefix / "bin" / name for name in _POSTGRES_PROGRAMS),
        *(prefix / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")),
        *(path for path in (prefix / "share").iterdir() if path.is_file() and path != sample),
        *(prefix / "share" / name for name in ("extension", "timezonesets", "tsearch_data", "zoneinfo/UTC")),
        "/usr/lib/locale/C.utf8",
    ]
    return {str(path): path for path in paths}, {
        str(sample): sample.read_text() + "listen_addresses = '*'\n",
        "/usr/local/bin/docker-entrypoint.sh": _START + _POSTGRES_ENTRY,
    }


def _mariadb():
    usr = _installed("mariadb") / "usr"
    programs = ("mariadb", "mariadb-dump", "mariadb-install-db", "my_print_defaults", "resolveip")
    files = {f"/usr/bin/{name}": usr / "bin" / name for name in programs}
    files |= {"/usr/bin/mariadbd": usr / "sbin/mariadbd", "/usr/share/mysql": usr / "share/mysql"}
    files["/usr/sbin/mariadbd"] = files["/usr/bin/mariadbd"]
    install = "mariadb-install-db --auth-root-authentication-method=normal --skip-test-db --cross-bootstrap"
    texts = _mysql_texts("mariadb", install, "innodb-log-file-size=8M\n")
    return files, texts | {"/usr/local/bin/healthcheck.sh": _MARIADB_CHECK}


def _mysql():
    prefix = _installed("mysql")
    files = {
        f"/usr/bin/{name}": prefix / "bin" / name for name in ("mysqld", "mysql", "mysqldump", "mysqladmin")
    }
    files["/usr/share/mysql"] = prefix / "share/mysql"
    options = "basedir=/usr\nlc-messages-dir=/usr/share/mysql\nmysqlx=OFF\nsecure-file-priv=NULL\n"
    return files, _mysql_texts("mysql", '"$@" --initialize-insecure', options)


def _mysql_texts(client, install, options):
    entry = _START + _MYSQL_ENTRY.replace("INSTALL", install).replace("CLIENT", client)
    return {"/usr/local/bin/docker-entrypoint.sh": entry, "/etc/my.cnf": _MYSQL_CONFIG + options}


def _installed(name):
    if not (INSTALLED / name).is_dir():
        raise EngineMissing(f"not installed: {name}; .ci/run --all installs it")
    return INSTALLED / name
