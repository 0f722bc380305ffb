"""Answers each connection with one byte and closes it first, as an HTTP server without keep-alive does."""

import socket
import sys
from contextlib import suppress


def main() -> None:
    with socket.create_server(("", int(sys.argv[1])), backlog=4096) as listener:
        while True:
            with suppress(ConnectionError), listener.accept()[0] as connection:
                connection.send(b"!")


if __name__ == "__main__":
    main()
