"""Text files in the encodings and with the line ends that people's editors give them."""

import codecs

import pytest

from swarmlet.util.textfile import decode

TEXT = "name: café\nport: 80\n"
NUL = "a NUL character, as in UTF-32, or in UTF-16 without a byte order mark: save the file as UTF-8"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
    ],
)
def test_all_encodings_and_line_ends_decode_to_the_same_text(data: bytes) -> None:
    assert decode(data, "a.yml") == TEXT


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"a\r\nb\rcaf\xe9\n", "a.yml:3: invalid UTF-8: save the file as UTF-8"),
        (codecs.BOM_UTF16_LE + b"a", "a.yml:1: invalid UTF-16: save the file as UTF-8"),
        *(("ok".encode(name), f"a.yml:1: {NUL}") for name in ("utf-16-le", "utf-16-be", "utf-32")),
        (b"a\nb\0", f"a.yml:2: {NUL}"),
    ],
)
def test_invalid_bytes_are_reported_with_their_line_number(data: bytes, message: str) -> None:
    with pytest.raises(ValueError, match="save the file") as raised:
        decode(data, "a.yml")

    assert str(raised.value) == message
