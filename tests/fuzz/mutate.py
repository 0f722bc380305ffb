"""Inputs made from other inputs: of plain bytes, of protobuf messages, and of sequences of pieces.

Everything takes its chance from the generator given, so a seed repeats a run.
"""

import random
import struct
from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

INPUT_BYTES_MAX = 1 << 16
PIECES_MAX = 24
_LENGTH = struct.Struct("<I")
_DEPTH_MAX = 12

INTEGERS = (0, 1, 2, 3, 7, 255, 256, 4095, 65535, 65536, 2**31 - 1, 2**31, 2**32 - 1, 2**32, 2**62)
LARGE_INTEGERS = (2**63 - 1, 2**63, 2**64 - 2, 2**64 - 1, -1, -2, -(2**31), -(2**63))
FLOATS = (0.0, -0.0, 0.5, 1.0, -1.0, 1e308, -1e308, 5e-324, float("inf"), float("-inf"), float("nan"))
STRINGS = (
    "", " ", "a", "\x00", "\n", "..", "/", "../../etc/passwd", "a" * 70, "x" * 5000, "é", "\u202e", "😀",
    "%s%n", "{{.Service.Name}}", "{{", "node.role==manager", "node.labels.a!=b", "127.0.0.1:2377", "[::1]:0",
    "host:99999",
    "web:1", "-1", "0", "1e999", "9" * 400, "NaN", "None", "true", "global", "previous", "self",
)  # fmt: skip

_RANGES = {
    FieldDescriptor.CPPTYPE_INT32: (-(2**31), 2**31 - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(2**63), 2**63 - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, 2**32 - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, 2**64 - 1),
    FieldDescriptor.CPPTYPE_ENUM: (-(2**31), 2**31 - 1),
}


# ---- sequences of pieces ------------------------------------------------------


def pack(pieces: Sequence[bytes]) -> bytes:
    """Several inputs in one, each behind its length."""
    return b"".join(_LENGTH.pack(len(piece)) + piece for piece in pieces)


def unpack(data: bytes) -> list[bytes]:
    """What `pack` joined; of anything else as much as there is, and never more than PIECES_MAX."""
    pieces: list[bytes] = []
    position = 0
    while position + _LENGTH.size <= len(data) and len(pieces) < PIECES_MAX:
        (length,) = _LENGTH.unpack_from(data, position)
        position += _LENGTH.size
        pieces.append(data[position : position + length])
        position += length
    return pieces


def mutate_pieces(
    data: bytes, rng: random.Random, mutate_piece: Callable[[bytes, random.Random], bytes]
) -> bytes:
    """Changes, drops, repeats, moves and exchanges pieces."""
    pieces = unpack(data) or [b""]
    for _ in range(rng.choice((1, 1, 2, 4))):
        at = rng.randrange(len(pieces))
        match rng.randrange(8):
            case 0 if len(pieces) > 1:
                del pieces[at]
            case 1 if len(pieces) < PIECES_MAX:
                pieces.insert(rng.randrange(len(pieces) + 1), pieces[at])
            case 2:
                other = rng.randrange(len(pieces))
                pieces[at], pieces[other] = pieces[other], pieces[at]
            case _:
                pieces[at] = mutate_piece(pieces[at], rng)
    return pack(pieces)


# ---- bytes --------------------------------------------------------------------


def mutate_bytes(data: bytes, rng: random.Random) -> bytes:
    """Flips, cuts, repeats and puts in; the result is at most INPUT_BYTES_MAX long."""
    changed = bytearray(data)
    for _ in range(rng.choice((1, 1, 1, 2, 4, 8))):
        _mutate_once(changed, rng)
    return bytes(changed[: max(INPUT_BYTES_MAX, len(data))])


def _mutate_once(data: bytearray, rng: random.Random) -> None:
    at = rng.randrange(len(data) + 1)
    size = rng.choice((1, 1, 2, 4, 8, 16, rng.randrange(1, 200)))
    match rng.randrange(8):
        case 0 if at < len(data):
            data[at] ^= 1 << rng.randrange(8)
        case 1 if at < len(data):
            data[at] = rng.randrange(256)
        case 2:
            del data[at : at + size]
        case 3:
            data[at:at] = rng.randbytes(size)
        case 4:
            source = rng.randrange(len(data) + 1)
            data[at:at] = data[source : source + size]
        case 5:
            number = rng.choice(INTEGERS + LARGE_INTEGERS) % 2**64
            data[at : at + 8] = number.to_bytes(8, "little")[: rng.choice((1, 2, 4, 8))]
        case 6:
            del data[at:]
        case _:
            data[at : at + size] = bytes([rng.choice((0, 255, 10, 32, 128))]) * min(size, len(data) - at)


def mutate_text(text: str, rng: random.Random) -> str:
    changed = mutate_bytes(text.encode("utf-8", "surrogatepass"), rng)
    if rng.random() < 0.2:
        changed += rng.choice(STRINGS).encode()
    return changed.decode("utf-8", "replace")


# ---- messages -----------------------------------------------------------------


def mutate_encoded[M: Message](data: bytes, kind: type[M], rng: random.Random) -> bytes:
    """An encoded message with its fields changed, or sometimes its bytes."""
    message = kind()
    try:
        message.ParseFromString(data)
    except DecodeError:
        return mutate_bytes(data, rng)
    if rng.random() < 0.15:
        return mutate_bytes(data, rng)
    for _ in range(rng.choice((1, 1, 2, 3, 6))):
        mutate_message(message, rng)
    return message.SerializeToString()


def mutate_message(message: Message, rng: random.Random, depth: int = 0) -> None:
    """Changes one field, of this message or of one within it."""
    fields: list[Any] = list(message.DESCRIPTOR.fields)
    if not fields:
        return
    present = [field for field, _ in message.ListFields()]
    within = [f for f in present if f.message_type is not None and not _is_map(f)]
    if within and depth < _DEPTH_MAX and rng.random() < 0.7:
        _mutate_within(message, rng.choice(within), rng, depth)
        return
    field = rng.choice(present if present and rng.random() < 0.6 else fields)
    if rng.random() < 0.15:
        message.ClearField(field.name)
    elif _is_map(field):
        _mutate_map(getattr(message, field.name), field, rng)
    elif field.is_repeated:
        _mutate_repeated(getattr(message, field.name), field, rng)
    elif field.message_type is not None:
        getattr(message, field.name).SetInParent()
    else:
        setattr(message, field.name, _scalar(field, getattr(message, field.name), rng))


def _mutate_within(message: Message, field: FieldDescriptor, rng: random.Random, depth: int) -> None:
    value = getattr(message, field.name)
    if not field.is_repeated:
        mutate_message(value, rng, depth + 1)
    elif rng.random() < 0.3:
        _mutate_repeated(value, field, rng)
    else:
        mutate_message(rng.choice(value), rng, depth + 1)


def _mutate_repeated(values: Any, field: FieldDescriptor, rng: random.Random) -> None:
    is_message = field.message_type is not None
    at = rng.randrange(len(values)) if values else None
    if at is not None and rng.random() < 0.3:
        del values[at]
    elif is_message:
        added = values.add()
        if at is not None:
            added.CopyFrom(values[at])
    elif at is not None and rng.random() < 0.5:
        values[at] = _scalar(field, values[at], rng)
    else:
        values.append(_scalar(field, None, rng))


def _mutate_map(values: Any, field: FieldDescriptor, rng: random.Random) -> None:
    assert field.message_type is not None
    entry = field.message_type.fields_by_name
    key = _scalar(entry["key"], None, rng)
    if entry["value"].message_type is not None:
        values[key].SetInParent()
    else:
        values[key] = _scalar(entry["value"], None, rng)


def _is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def _scalar(field: FieldDescriptor, old: Any, rng: random.Random) -> Any:
    if field.type == FieldDescriptor.TYPE_BYTES:
        return mutate_bytes(old or b"", rng)
    kind = field.cpp_type
    if kind == FieldDescriptor.CPPTYPE_STRING:
        return rng.choice(STRINGS) if not old or rng.random() < 0.5 else mutate_text(old, rng)
    if kind == FieldDescriptor.CPPTYPE_BOOL:
        return not old
    if kind in (FieldDescriptor.CPPTYPE_DOUBLE, FieldDescriptor.CPPTYPE_FLOAT):
        return rng.choice(FLOATS)
    if field.enum_type is not None and rng.random() < 0.7:
        return rng.choice([v.number for v in field.enum_type.values])
    low, high = _RANGES[kind]
    near = [int(old) + step for step in (-2, -1, 1, 2)] if old is not None else []
    number = rng.choice([*INTEGERS, *LARGE_INTEGERS, *near * 5])
    return max(low, min(high, number))
