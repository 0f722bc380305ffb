"""The framing of data for restic's input, which tells complete data from a broken stream.

With a plain pipe, restic would save whatever has arrived as a good snapshot. A frame is a line with a length,
and that many bytes. The length 0 ends the data; any other line is an error message.
"""

FRAME_BYTES = 1 << 20
END = b"0\n"

_READER = (
    'exec <&3; while read -r line; do case $line in 0) exit 0;; *[!0-9]*) echo "$line" >&4; exit 1;; esac; '
    'dd bs="$line" count=1 iflag=fullblock 2>/dev/null; done; echo the data is incomplete >&4; exit 1'
)


def backup_arguments(path: str) -> list[str]:
    """The last arguments of a `restic backup` that saves frames as one file."""
    return ["--stdin-filename", path, "--stdin-from-command", "--", "sh", "-c", _READER]


def frame(data: bytes | bytearray) -> bytes:
    """Prefixes the data with its length. Empty data gives no frame, as the length 0 ends the stream."""
    return b"%d\n" % len(data) + data if data else b""


def failure(message: str) -> bytes:
    """Returns the frame that makes the backup fail with this message."""
    return " ".join(message.split()).encode() + b"\n"
