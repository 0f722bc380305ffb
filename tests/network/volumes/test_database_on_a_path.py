"""A real PostgreSQL on a bind mount, with start-first: its directory never has two servers."""

import sys
import time

import pytest

from swarmlet.lab.cluster import Lab
from tests.e2e.labs import running_hosts
from tests.network import postgres
from tests.network.postgres_stack import IMAGE, WAIT_SECONDS, PostgresStack, load_image

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

DIRECTORY = "/var/lib/postgresql/data"
PATH = "/etc/docker/plugins/db"
"""Hosts on any root may write there. Nothing below /tmp counts as data."""
START = f'eval "$(busybox sed s,/data,{DIRECTORY},g /start)"'


def most_servers(lab, since):
    """How many containers have run at once, by the engine's events."""
    filters = "--filter type=container --filter event=start --filter event=die"
    words = f"--since {since:.3f} --until {time.time():.3f} {filters} --format '{{{{.Action}}}}'"
    events = lab.shell("manager1", f"docker events {words}").split()
    return max(events[:end].count("start") - events[:end].count("die") for end in range(len(events) + 1))


def test_no_row_is_lost_in_an_update_a_rollback_a_restart_or_a_new_secret():
    with running_hosts("--managers", "1", "--workers", "0", images=[]) as lab:
        load_image(lab)
        lab.shell("manager1", f"install -d -m 777 {PATH}")
        began = time.time()
        lab.swarmlet("secret", "create", "password", "-", stdin="one")
        lab.swarmlet(
            *("service", "create", "--no-resolve-image", "--name", "db", "--secret", "password"),
            *("--update-order", "start-first", "--rollback-order", "start-first"),
            *("--user", "70:70", "--stop-signal", "SIGINT", "--publish", f"{postgres.PORT}:5432"),
            *("--mount", f"type=bind,source={PATH},target={DIRECTORY}", IMAGE, "busybox", "sh", "-c", START),
            timeout=WAIT_SECONDS,
        )
        with postgres.Writer([Lab.load(lab.directory).layout.node("manager1").address]) as writer:
            database = PostgresStack(lab, writer)
            database.assert_no_row_is_lost()
            for words in (
                ("service", "update", "--env-add", "VERSION=2", "db"),
                ("service", "rollback", "db"),
                ("service", "restart", "db"),
                ("secret", "update", "password", "-"),
            ):
                (before,) = lab.tasks("db")

                lab.swarmlet(*words, stdin="two", timeout=WAIT_SECONDS)

                assert most_servers(lab, began) == 1, words
                database.assert_no_row_is_lost()
                (after,) = lab.tasks("db")
                assert after["ID"] != before["ID"]
        sys.stdout.write(f"{len(writer.acknowledged)} rows were acknowledged\n")
