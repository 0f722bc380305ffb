"""Runs each fuzz target on a few inputs from a fixed seed. `python -m tests.fuzz` searches further."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.fuzz import docker_requests
from tests.fuzz.catalog import TARGETS
from tests.fuzz.session import Session, run_inputs
from tests.fuzz.target import Target

INPUTS = {"agent-messages": 100, "control-requests": 120, "join-requests": 150, "raft-stream": 120}
INPUTS_OF_OTHERS = 300


@contextmanager
def made(name: str) -> Iterator[Target]:
    target = TARGETS[name]()
    try:
        yield target
    finally:
        target.close()


@pytest.mark.parametrize("name", TARGETS)
def test_fuzzed_inputs_produce_no_finding_in_any_target(name: str) -> None:
    with made(name) as target:
        session = Session(target)

        run_inputs(session, INPUTS.get(name, INPUTS_OF_OTHERS), seed=1)

        assert not session.findings, "\n".join(f.trace for f in session.findings.values())


@pytest.mark.parametrize("name", TARGETS)
def test_target_accepts_its_own_seeds(name: str) -> None:
    with made(name) as target:
        session = Session(target)
        seeds = target.seeds()

        for data in seeds:
            session.give(data)

        assert seeds
        assert not session.findings, "\n".join(f.trace for f in session.findings.values())


def test_generated_docker_api_requests_produce_no_finding() -> None:
    docker_requests.search(docker_requests.own_description(), examples=8, chosen_seed=1)
