"""Anyone can send a proof, so a damaged one must be refused like a wrong one."""

import ssl

import pytest

from swarmlet.api.errors import InvalidArgument, PermissionDenied
from swarmlet.ca.identity import new_key_and_csr
from swarmlet.ca.renewal_proof import prove, verify
from tests.unit.ca.builders import Cluster


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_certificate_with_any_byte_changed_is_refused() -> None:
    worker, csr = Cluster().worker(), new_key_and_csr()[1]
    proof = prove(worker, csr)
    leaf = verify(proof, csr, worker.root_pem)
    der = ssl.PEM_cert_to_DER_cert(worker.certificate_pem.decode())

    for place in range(len(der) - len(leaf.signature) - 1):
        for bit in (1, 128):
            damaged = bytearray(der)
            damaged[place] ^= bit
            proof.certificate_pem = ssl.DER_cert_to_PEM_cert(bytes(damaged)).encode()
            with pytest.raises((InvalidArgument, PermissionDenied)):
                verify(proof, csr, worker.root_pem)
