"""A manager that does not lead, in a process of its own, for `leader`. Its first line says its address."""

import json
import logging
import sys
from pathlib import Path

import structlog

from benchmarks.agents import Credentials
from benchmarks.leader import Member
from swarmlet.ca.root import RootCA
from swarmlet.node.process.eventloop import run


async def _main(name: str, directory: Path, credentials: Credentials) -> None:
    root = RootCA(credentials.certificate_pem.encode(), credentials.private_key_pem.encode())
    member = Member(name, directory, root)
    await member.start()
    print(member.address, flush=True)
    await member.run()


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    _, _name, _directory, _credentials = sys.argv
    run(_main(_name, Path(_directory), Credentials(**json.loads(_credentials))))
