"""Recognizes the servers of databases by their commands and images. Pure."""

import posixpath
import re
from collections.abc import Iterator, Sequence
from itertools import takewhile

from swarmlet.api import pb
from swarmlet.api.pushed_images import is_pushed

_SERVERS = re.compile(
    r"postgres|postmaster|pg_ctl|pg_ctlcluster|pg_resetwal|pg_upgrade|patroni|(mysqld|mariadbd)([_-]safe)?|mongod"
    r"|(redis|valkey|keydb|clickhouse|rabbitmq)-server|influxd|etcd|cockroach|couchdb|cassandra|neo4j"
    r"|elasticsearch|opensearch"
)
_SERVER_IMAGES = re.compile(
    r"postgres(ql)?|postgis|pgvector|timescaledb(-ha)?|mysql(-server)?|mariadb|percona(-server)?|mongo(db)?"
    r"|redis|valkey"
)
"""Images whose own command starts such a server."""
_INFORMATION_FLAGS = frozenset(("--help", "-?", "--version", "-V", "--print-defaults", "--describe-config"))
"""With one of these, the servers and the entrypoints of those images open no data."""
_WRAPPERS = re.compile(r"(ba|da|a)?sh|exec|env|nohup|nice|sudo|tini|dumb-init|.*entrypoint.*|-.*|\w+=.*")
_USER_SWITCHES = ("gosu", "su-exec", "su", "runuser", "setuidgid", "-u")
"""The word after one of these is a user name, which often equals the name of the server's program."""


def starts_server(words: Sequence[str]) -> bool:
    """Whether a command line starts the server of a database."""
    return bool(server_command(words))


def server_command(words: Sequence[str]) -> list[str]:
    """Returns the name and arguments of the last database server that a command line starts; else empty."""
    servers = [command for command in _commands(words) if _SERVERS.fullmatch(command[0])]
    return next(filter(_INFORMATION_FLAGS.isdisjoint, reversed(servers)), [])


def runs_image_default(container: pb.ContainerSpec) -> bool:
    """Whether an official image's entrypoint starts its server: without arguments, or with a flag first."""
    return not container.command and all(arg.startswith("-") for arg in container.args[:1])


def runs_server(container: pb.ContainerSpec, *, is_database: bool = False) -> bool:
    """Whether the container is known to start the server of a database, by its command or by its image.

    `is_database` says that its image is that of a database, whatever its name.
    """
    if starts_server([*container.command, *container.args]):
        return True
    is_default = runs_image_default(container) and _INFORMATION_FLAGS.isdisjoint(container.args)
    return is_default and (is_database or _is_server_image(container.image))


def image_keys(image: str) -> list[str]:
    """Returns the image's repository; and the hash of a built image, which is named after its service."""
    folder, _, last = image.partition("@")[0].rpartition("/")
    name, _, tag = last.partition(":")
    return [f"{folder}/{name}", *([tag] if is_pushed(image) else [])]


def _is_server_image(image: str) -> bool:
    """Whether the image's own command is known to start the server of a database."""
    return _SERVER_IMAGES.fullmatch(posixpath.basename(image_keys(image)[0])) is not None


def _commands(words: Sequence[str]) -> Iterator[list[str]]:
    """Yields the name and arguments of each program that a command line or its shell script starts."""
    flags = list(takewhile(lambda word: word.startswith("-"), words))
    if flags and re.match(r"--\w", flags[-1]):
        # These are options of the image's own program, and the next word is a value: "--db-host postgres".
        return
    # A command substitution is one word of the command around it.
    script = re.sub(r"\$\([^()]*\)", "$", " ".join(words).replace("\\\n", " "))
    for command in re.split(r"[;&|\n(]", script):
        remaining_words = iter(re.sub(r"[\"']", " ", command).split())
        for word in remaining_words:
            name = posixpath.basename(word)
            if name in _USER_SWITCHES:
                next((user for user in remaining_words if not user.startswith("-")), None)
            elif not (_WRAPPERS.fullmatch(name) or _WRAPPERS.fullmatch(word)):
                yield [name, *remaining_words]
                break
