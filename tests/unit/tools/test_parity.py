import pytest

from tests.docker_recorder import flags_of
from tools import parity


def test_the_parity_document_is_up_to_date() -> None:
    written = parity.DOCUMENT.read_text()

    assert written == parity.document(), "run: python -m tools.parity"


@pytest.mark.integration
@pytest.mark.parametrize("path", parity.FLAGS)
def test_no_flag_of_dockers_client_is_forgotten(path: str) -> None:
    assert flags_of(*path.split()) <= {f"--{flag}" for flag in parity.FLAGS[path].split()}
