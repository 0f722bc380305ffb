"""The backup file: whole and with the right passphrase it opens, anything else is refused with the reason."""

import hashlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.node.backup import file_format

HEADER = pb.BackupHeader(cluster_id="cluster", node_id="node", raft_index=42, raft_term=3)
STATE = b"what the cluster knows" * 4


@pytest.fixture(autouse=True, scope="module")
def cheap_keys() -> object:
    """Hundreds of keys are made in here; how expensive one is does not matter to any test."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(file_format, "SCRYPT_N", 2)
        yield


@pytest.mark.integration
@settings(deadline=None)
@given(state=st.binary(max_size=200), passphrase=st.none() | st.text(min_size=1))
def test_an_encoded_backup_decodes_to_the_same_header_and_state(state: bytes, passphrase: str | None) -> None:
    sealed = file_format.decode(file_format.encode(HEADER, state, passphrase), "file")

    assert sealed.open(passphrase) == state
    assert sealed.is_encrypted == (passphrase is not None)
    assert (sealed.header.cluster_id, sealed.header.raft_index) == ("cluster", 42)


def test_a_passphrase_may_be_in_any_encoding() -> None:
    # As the environment has it in Latin-1.
    passphrase = "gr\udcfcn"

    sealed = file_format.decode(file_format.encode(HEADER, STATE, passphrase), "file")

    assert sealed.open(passphrase) == STATE


@pytest.mark.integration
@pytest.mark.parametrize("passphrase", [None, "secret"])
@settings(deadline=None)
@given(data=st.data())
def test_a_file_that_was_cut_short_is_refused(passphrase: str | None, data: st.DataObject) -> None:
    content = file_format.encode(HEADER, STATE, passphrase)
    end = data.draw(st.integers(0, len(content) - 1))

    with pytest.raises(InvalidArgument, match=r"not a backup|damaged or incomplete"):
        file_format.decode(content[:end], "file")


@pytest.mark.integration
@pytest.mark.parametrize("passphrase", [None, "secret"])
@settings(deadline=None)
@given(data=st.data())
def test_a_flipped_bit_in_a_backup_file_is_detected(passphrase: str | None, data: st.DataObject) -> None:
    content = bytearray(file_format.encode(HEADER, STATE, passphrase))
    bit = data.draw(st.integers(0, len(content) * 8 - 1))

    content[bit // 8] ^= 1 << bit % 8

    with pytest.raises(InvalidArgument, match=r"^file "):
        file_format.decode(bytes(content), "file")


@settings(deadline=None)
@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_refused_with_a_reason(data: bytes) -> None:
    with pytest.raises(InvalidArgument):
        file_format.decode(data, "file")
    with pytest.raises(InvalidArgument):
        file_format.decode(file_format.MAGIC + data, "file")


def test_a_backup_opens_with_the_unlock_key_that_sealed_it_and_with_nothing_else() -> None:
    key, other = bytes(range(32)), bytes(range(1, 33))
    content = file_format.encode(HEADER, STATE, None, unlock_key=key)
    sealed = file_format.decode(content, "file")

    assert sealed.is_encrypted
    assert sealed.needs_unlock_key
    assert sealed.open(unlock_key=key) == STATE
    assert STATE not in content
    assert key not in content
    with pytest.raises(InvalidArgument, match="wrong unlock key for file"):
        sealed.open(unlock_key=other)
    with pytest.raises(InvalidArgument, match="its unlock key is needed"):
        sealed.open("passphrase")


@pytest.mark.integration
@settings(deadline=None)
@given(right=st.text(min_size=1), wrong=st.text(min_size=1))
def test_a_wrong_passphrase_is_reported_as_a_wrong_passphrase(right: str, wrong: str) -> None:
    sealed = file_format.decode(file_format.encode(HEADER, STATE, right), "file")
    if right == wrong:
        return

    with pytest.raises(InvalidArgument, match="wrong passphrase for file"):
        sealed.open(wrong)


def test_an_encrypted_file_does_not_open_without_a_passphrase() -> None:
    sealed = file_format.decode(file_format.encode(HEADER, STATE, "secret"), "file")

    with pytest.raises(InvalidArgument, match="passphrase is needed"):
        sealed.open(None)


def test_an_encrypted_backup_file_contains_no_plaintext_state() -> None:
    content = file_format.encode(HEADER, STATE, "secret")

    assert STATE[:8] not in content
    assert content != file_format.encode(HEADER, STATE, "secret")


def test_a_header_with_absurd_key_derivation_parameters_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    content = file_format.encode(HEADER, STATE, "secret")
    monkeypatch.setattr(file_format, "SCRYPT_BYTES_MAX", 1)

    with pytest.raises(InvalidArgument, match="cannot read"):
        file_format.decode(content, "file")


@pytest.mark.parametrize(
    ("n", "r", "p"), [(65536, 1, 1), (2, 1, 1 << 22), (1 << 21, 8, 1), (3, 8, 1), (2, 0, 1)]
)
def test_a_key_derivation_that_would_take_too_long_is_refused_before_it_starts(
    n: int, r: int, p: int
) -> None:
    file = file_format.encode(pb.BackupHeader(), b"state", "passphrase")
    sealed = file_format.decode(file, "f")
    header = sealed.header
    header.encryption.scrypt_n, header.encryption.scrypt_r, header.encryption.scrypt_p = n, r, p
    encoded = header.SerializeToString()
    body = file_format.MAGIC + len(encoded).to_bytes(4, "little") + encoded + sealed._payload

    with pytest.raises(InvalidArgument, match="cannot read"):
        file_format.decode(body + hashlib.sha256(body).digest(), "f")
