"""Sample database dumps."""

ROWS = "CREATE TABLE t (s text);\nCOPY t (s) FROM stdin;\nGrüße\nlast\n\\.\n"


def pg_dump(body=ROWS, of="database"):
    return f"--\n-- PostgreSQL {of} dump\n--\n\n{body}\n--\n-- PostgreSQL {of} dump complete\n--\n\n".encode()


ARCHIVE = b"PGDMP\x01\x0e\x00\x04\x08\r\n" + pg_dump()
