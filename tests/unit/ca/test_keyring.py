"""Sealing of files: what was sealed opens again, and nothing else does."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.ca.keyring import OVERHEAD_BYTES, KeyRing, SealBroken, SealingKey

KEY = SealingKey.generate()


@given(data=st.binary(), context=st.binary())
def test_sealed_data_can_be_unsealed(data: bytes, context: bytes) -> None:
    sealed = KEY.seal(data, context)

    assert KEY.open(sealed, context) == data
    assert len(sealed) == len(data) + OVERHEAD_BYTES


@given(data=st.binary(), position=st.integers(min_value=0), bit=st.integers(0, 7))
def test_a_flipped_bit_in_sealed_data_is_detected(data: bytes, position: int, bit: int) -> None:
    sealed = bytearray(KEY.seal(data, b"journal"))
    sealed[position % len(sealed)] ^= 1 << bit

    with pytest.raises(SealBroken):
        KEY.open(bytes(sealed), b"journal")


@given(st.binary(max_size=2 * OVERHEAD_BYTES))
def test_data_that_was_never_sealed_cannot_be_unsealed(data: bytes) -> None:
    with pytest.raises(SealBroken):
        KEY.open(data, b"")


def test_sealed_data_cannot_be_unsealed_in_another_context_or_with_another_key() -> None:
    sealed = KEY.seal(b"state", b"frame 7")

    with pytest.raises(SealBroken):
        KEY.open(sealed, b"frame 8")
    with pytest.raises(SealBroken):
        SealingKey.generate().open(sealed, b"frame 7")


def test_a_key_ring_finds_older_keys_and_names_a_missing_key_in_its_error() -> None:
    older = SealingKey.generate()
    ring = KeyRing(KEY, older)

    assert ring.find(older.id) is older
    assert ring.find(KEY.id) is KEY
    with pytest.raises(SealBroken, match=b"\x07".hex() * 8):
        ring.find(b"\x07" * 8)


def test_a_key_is_not_revealed_in_its_repr() -> None:
    assert KEY.key.hex() not in repr(KEY)
    assert repr(KEY.key) not in repr(KEY)
