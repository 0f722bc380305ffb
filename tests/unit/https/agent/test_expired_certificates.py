"""Which of two certificates for one name a real Traefik shows."""

import socket
import ssl
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from cryptography import x509

from swarmlet.https.agent.routers import Routers, _Router
from tests.certificates import DAY, a_leaf
from tests.engine.engine import EngineMissing
from tests.freeport import free_port
from tests.network import traefik
from tests.unit.https.agent.builders import a_router, table, with_leaves
from tests.unit.https.agent.servers import running


def shown(port, host):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection(("127.0.0.1", port), 30) as plain,
        context.wrap_socket(plain, server_hostname=host) as connection,
    ):
        return x509.load_der_x509_certificate(connection.getpeercert(binary_form=True))


@pytest.mark.integration
async def test_an_expired_certificate_does_not_shadow_a_valid_one(tmp_path):
    try:
        program = traefik.program()
    except EngineMissing as error:
        pytest.skip(str(error))
    long_ago = datetime.now(UTC) - 100 * DAY
    expected = {
        "a.one.test": a_leaf("a.one.test"),
        "a.two.test": a_leaf("*.two.test"),
        "a.three.test": a_leaf("*.other.test", "a.three.test"),
        "alone.test": a_leaf("alone.test", start=long_ago),
    }
    hiding = (["a.one.test", "b.one.test"], ["a.two.test", "two.test"], ["*.three.test"])
    node = Routers()
    node.take(with_leaves(*expected.values(), *(a_leaf(*names, start=long_ago) for names in hiding)), table())
    file, port = tmp_path / "routes.yml", free_port()
    file.write_bytes((await node._config(_Router(a_router()))).text)
    arguments = [
        "--global.checkNewVersion=false",
        f"--entryPoints.https.address=127.0.0.1:{port}",
        f"--providers.file.filename={file}",
    ]

    def is_ready():
        with suppress(ssl.SSLError):
            return "Swarmlet" in shown(port, "unknown.test").subject.rfc4514_string()

    with running([program, *arguments], is_ready):
        assert [host for host, leaf in expected.items() if shown(port, host) != leaf.certificate] == []
