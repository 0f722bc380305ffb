"""The DNS provider's options, as people write them."""

import pytest

from swarmlet.api.errors import InvalidArgument
from swarmlet.https.certificates.acme_secrets import dns_options
from tests.builders import a_secret, make_store


def read(text):
    return dns_options(make_store(a_secret("dns", f"# Our DNS\n{text}".encode())).view, "dns")


@pytest.mark.parametrize("value", ["hush # old", '"hush"\t# "old"', "'hush' #", " # hush", '"hush"#old'])
def test_a_comment_after_a_value_is_refused_with_its_line(value):
    with pytest.raises(InvalidArgument, match="line 2 of secret dns has a comment") as raised:
        read(f"AUTH_TOKEN={value}")

    assert "hush" not in str(raised.value)


@pytest.mark.parametrize(("written", "value"), [("a#b", "a#b"), ("#a", "#a"), ('"a #b"', "a #b")])
def test_a_value_may_contain_a_hash_sign(written, value):
    assert read(f"AUTH_TOKEN={written}") == {"auth_token": value}
