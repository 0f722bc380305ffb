"""What a restore learns from a dump, and from the errors of the client that loads it."""

import pytest

from swarmlet.backups.databases import dump_text
from swarmlet.backups.databases.dump_formats import is_plain_sql
from swarmlet.backups.databases.dump_text import ClientErrors, DumpContents

POSTGRES = rb"""\connect shop
CREATE FUNCTION f() AS $$
COPY public.no_table (a) FROM stdin;
$$;
-- Data for Name: my notes; Type: TABLE DATA; Schema: public; Owner: boss
--

COPY public."my notes" (text) FROM stdin;
\\connect elsewhere

-- Data for Name: a row
\.
-- Data for Name: bare; Type: TABLE DATA; Schema: public; Owner: boss
COPY public.bare  FROM stdin;
\.
"""
MYSQL = rb"""USE `shop`;
-- Dumping data for table `it's`
--

LOCK TABLES `it's` WRITE;
INSERT INTO `it's` VALUES (1,'a),(b'),(2,'\\'),(3,'\'),(');
INSERT INTO `it's` (`n`, `text`) VALUES
(4,NULL),
(5,'');
UNLOCK TABLES;
CREATE TRIGGER t BEFORE INSERT ON a FOR EACH ROW
INSERT INTO `log` VALUES (1);
"""


@pytest.mark.parametrize("size", [1, 7, 10_000])
@pytest.mark.parametrize(
    ("database", "dump", "tables"),
    [
        ("postgres", POSTGRES, [(b'public."my notes"', 3), (b"public.bare", 0)]),
        ("mysql", MYSQL, [(b"`it's`", 5)]),
    ],
    ids=["postgres", "mysql"],
)
def test_rows_are_counted_for_any_chunk_size(database, dump, tables, size):
    contents = DumpContents(database)

    for start in range(0, len(dump), size):
        contents.feed(dump[start : start + size])

    assert [(table.name, table.rows) for table in contents.tables] == tables
    assert contents.count_queries().splitlines()[:2] == [
        dump.splitlines()[0],
        b"SELECT COUNT(*) FROM %b;" % tables[0][0],
    ]


def test_row_of_any_length_counts_once(monkeypatch):
    monkeypatch.setattr(dump_text, "LINE_BYTES_MAX", 100)
    contents = DumpContents("mysql")

    for chunk in (b"-- Dumping data for table `t`\nINSERT INTO `t` VALUES ('", *[b"),(" * 30] * 50, b"');\n"):
        contents.feed(chunk)

    assert contents.tables[0].rows == 1


@pytest.mark.parametrize(
    ("said", "is_error", "is_shown"),
    [
        (b'ERROR:  role "postgres" already exists\nERROR:  database "shop" already exists\n', False, False),
        (b"NOTICE:  no ERROR here\n", False, True),
        (b'psql:<stdin>:9: ERROR:  relation "users" already exists\n' + b"NOTICE: more\n" * 500, True, True),
        (b"ERROR 1062 (23000) at line 4: Duplicate entry\n", True, True),
    ],
    ids=["harmless", "notice", "early", "mysql"],
)
def test_errors_in_sql_are_distinguished_from_notices(said, is_error, is_shown):
    errors = ClientErrors()

    errors.feed(said)

    assert (bool(errors.first_error), bool(errors.end)) == (is_error, is_shown)


def test_settings_are_read_only_from_the_leading_comments():
    comments = b"-- WARNING\n\n-- postgresql.conf: a = 'b'\n"

    assert dump_text.leading_comments(comments + b"COPY\n-- postgresql.conf: c = 'd'\n") == comments


@pytest.mark.parametrize(
    ("head", "is_sql"),
    [
        (b"-- postgresql.conf: a = 'b'\n--\n-- PostgreSQL database cluster dump\n", True),
        (b"USE mysql;\n/*!40101 SET @OLD_CHARACTER_SET_CLIENT=@@CHARACTER_SET_CLIENT */;", True),
        (b"/*M!999999\\- enable the sandbox mode */\n-- MariaDB dump 10.19", True),
        (b"PGDMP\0\n-- PostgreSQL database dump\n", False),
        (b"-- of another program\n", False),
    ],
)
def test_only_text_dumps_of_known_programs_count_as_plain_sql(head, is_sql):
    assert is_plain_sql(head) == is_sql
