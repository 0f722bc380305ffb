import socket

import aiohttp
import pytest

from swarmlet.https.agent.challenge import answering_challenges
from swarmlet.https.agent.config import CHALLENGE_PATH, THUMBPRINT_HEADER


@pytest.mark.parametrize(
    ("token", "expected"),
    [("aB0_-", "aB0_-.print"), ("<script>", 404), ("a/b", 404), ("", 404), ("a%0A", 404)],
)
async def test_only_a_valid_challenge_token_is_answered_with_the_thumbprint(token, expected):
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}{CHALLENGE_PATH}{token}"

    async with answering_challenges(listener), aiohttp.ClientSession() as session:
        async with session.get(url, headers={THUMBPRINT_HEADER: "print"}) as response:
            assert (await response.text() if response.ok else response.status) == expected
