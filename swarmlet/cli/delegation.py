"""Lets the daemon run short commands, because importing click and protobuf takes far longer than they do.

The daemon, which has imported both, runs the very same code (`daemon_commands`) and sends the
output. It answers only commands that succeed at once. The program runs all others itself, and every
command when no daemon, or only an older one, listens.

So nothing here may load any module that the interpreter does not load at its start. The messages
are `Commands` in control.proto, which have only strings, within ttRPC's envelopes.
"""

import os
import sys

# `socket` itself imports `enum` and more, which takes as long as all of this.
lazy from _socket import AF_UNIX, socket
lazy from collections.abc import Iterable, Mapping, Sequence

from swarmlet.client import contexts
lazy from swarmlet.client.remote.relay import GREETING
lazy from swarmlet.client.remote.ssh import ATTEMPT_DELAY_SECONDS, Destination, silent_urls

COMMANDS = {
    "config": ("inspect", "ls"),
    "network": ("inspect", "ls"),
    "node": ("inspect", "ls", "ps"),
    "secret": ("inspect", "ls"),
    "service": ("inspect", "ls", "ps"),
    "stack": ("ls", "ps", "services"),
}
SHELLS = frozenset({"bash", "zsh"})

_SERVICE = "swarmlet.v1.Commands"
_TIMEOUT_SECONDS = 2.0
"""The timeout for a daemon that does not answer at all; others decline after a second."""
_SSH_TIMEOUT_SECONDS = 5.0
_HEADER_BYTES = 10
_FLAGS = {"-H": "host", "--host": "host", "-c": "context", "--context": "context"}


def is_delegated(words: Sequence[str]) -> bool:
    """Whether a daemon may run the command. Templates may have only plain fields: others can take long."""
    actions = (part.partition("}}")[0] for word in words for part in word.split("{{")[1:])
    return len(words) > 1 and words[1] in COMMANDS.get(words[0], ()) and all(map(_is_field, actions))


def _is_field(action: str) -> bool:
    """Whether a template action is a plain field, such as ".Spec.Name", or "json ."."""
    return action == "json ." or (action[:1] == "." and action.replace(".", "").isalnum())


def ran(words: Sequence[str], environment: Mapping[str, str]) -> bool:
    """Tries to delegate the command or shell completion to the daemon.

    If that succeeds, prints the output and returns True.
    """
    flags, words = _split(words)
    shell, _, instruction = environment.get("_SWARMLET_COMPLETE", "").partition("_")
    if instruction == "complete" and shell in SHELLS:
        line = (environment.get("COMP_WORDS", ""), environment.get("COMP_CWORD", ""))
        method, request = "Complete", _message(enumerate((shell, *line), start=1))
    elif not shell and is_delegated(words):
        method, request = "Run", _message((1, word) for word in words)
    else:
        return False
    if sys.stdout is None or sys.stdout.encoding.lower() != "utf-8":
        return False
    try:
        hosts, context = contexts.choose(flags.get("host", ""), flags.get("context", ""), environment)
        printed = _fields(_call(hosts, context, method, request))
        if 1 not in printed:
            return False
        for stream, text in ((sys.stdout, printed[1]), (sys.stderr, printed.get(2, b""))):
            stream.write(text.decode())
            stream.flush()
    except OSError, ValueError:
        return False
    return True


def _split(words: Sequence[str]) -> tuple[dict[str, str], Sequence[str]]:
    """Splits a leading --host or --context flag from the rest of the command line."""
    flag, equals, value = words[0].partition("=") if words else ("", "", "")
    value, rest = (value, words[1:]) if equals else ("".join(words[1:2]), words[2:])
    is_named = flag in _FLAGS and value and (not equals or flag.startswith("--"))
    return ({_FLAGS[flag]: value}, rest) if is_named else ({}, words)


def _connect(hosts: str, context: str) -> tuple[socket, bytes, str]:
    """Connects to the daemon's socket, or through an ssh connection that is already open.

    Returns the socket, the greeting that precedes the response, and the URL. Raises OSError or ValueError.
    """
    if hosts.startswith("ssh://"):
        urls = contexts.current_hosts_of(context) if context else hosts.split(",")
        # Left to the program: logging in, which can fail, and learned hosts, whose swarm must be checked.
        for host in filter(
            Destination.is_shared, [Destination(url) for url in urls if url in hosts.split(",")]
        ):
            connection, _ = host.open(host.dial_command)
            connection.settimeout(ATTEMPT_DELAY_SECONDS if len(urls) > 1 else _SSH_TIMEOUT_SECONDS)
            return connection, GREETING, host.url
        raise OSError("no shared connection")
    connection = socket(AF_UNIX)
    try:
        connection.settimeout(_TIMEOUT_SECONDS)
        connection.connect(hosts.removeprefix("unix://"))
    except OSError:
        connection.close()
        raise
    return connection, b"", hosts


def _call(hosts: str, context: str, method: str, request: bytes) -> bytes:
    """Makes a ttRPC call and returns the raw response, empty on failure. Raises OSError or ValueError."""
    call = _message([(1, _SERVICE), (2, method), (3, request)])
    connection, greeting, url = _connect(hosts, context)
    try:
        # The frame's header: its length, stream, type (a request), and that nothing follows.
        connection.sendall(len(call).to_bytes(4) + (1).to_bytes(4) + b"\1\1" + call)
        response = bytearray()
        while greeting or len(response) < _HEADER_BYTES + int.from_bytes(response[:4]):
            chunk = connection.recv(1 << 18)
            if not chunk:
                raise OSError("the connection was lost")
            response += chunk
            if greeting and greeting in response:
                response, greeting = response.partition(greeting)[2], b""
                connection.settimeout(_SSH_TIMEOUT_SECONDS)
    except TimeoutError:
        if greeting:
            silent_urls.add(url)
        raise
    finally:
        connection.close()
    return _fields(bytes(response[_HEADER_BYTES:])).get(2, b"")


def _message(fields: Iterable[tuple[int, str | bytes]]) -> bytes:
    """Encodes a protobuf message from (number, value) pairs whose values are strings or messages."""
    encoded = b""
    for number, content in fields:
        content = os.fsencode(content)
        encoded += _varint(number << 3 | 2) + _varint(len(content)) + content
    return encoded


def _fields(message: bytes) -> dict[int, bytes]:
    """Decodes a protobuf message's string and message fields, by their numbers. Raises ValueError."""
    fields = {}
    position = 0
    while position < len(message):
        key, position = _read_varint(message, position)
        size, position = _read_varint(message, position)
        if key & 7 == 2:
            fields[key >> 3] = message[position : position + size]
            position += size
        elif key & 7 != 0:
            raise ValueError(f"a field of type {key & 7}")
    return fields


def _varint(number: int) -> bytes:
    encoded = []
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Decodes the varint at `position`, and returns it with the position after it."""
    number = 0
    for length, byte in enumerate(data[position : position + 10]):
        number |= (byte & 127) << 7 * length
        if byte < 128:
            return number, position + length + 1
    raise ValueError("a message that ends too early")
