"""The name filters that take regular expressions."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.control.filters import matching_names, matching_networks

NAMES = ["edge", "edge-2", "hedge", "/srv/a+b"]


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        ([], NAMES),
        (["dge"], NAMES[:3]),
        (["^edge$"], ["edge"]),
        (["^h?edge$"], ["edge", "hedge"]),
        ([r"-[[:digit:]]+\z"], ["edge-2"]),
        (["(", "^h"], ["hedge"]),
        (["/srv/a+b"], ["/srv/a+b"]),
    ],
)
async def test_a_name_filter_matches_as_a_regular_expression_or_literally(patterns, expected):
    networks = [pb.Network(spec=pb.NetworkSpec(name=name)) for name in NAMES]

    found = await matching_networks(networks, [pb.Filter(key="name", values=patterns)])

    assert [network.spec.name for network in found] == expected


@pytest.mark.integration
async def test_a_runaway_regular_expression_is_refused_and_delays_no_simple_filter():
    endless = asyncio.create_task(matching_names(["a" * 60 + "-"], ["(a+)+$"]))
    await asyncio.sleep(0)

    assert await matching_names(NAMES, ["^edge$"]) == {"edge"}
    assert not endless.done()
    with pytest.raises(InvalidArgument, match="simpler regular expression"):
        await endless
