"""Creates and deletes the records of DNS challenges through `lexicon_call`, and looks them up."""

import asyncio
import json
import math
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from weakref import WeakValueDictionary

from dnslib import QTYPE, RCODE, DNSError, DNSRecord

from swarmlet.api import pb
from swarmlet.https.certificates.outside import NameServer, ProviderError

TIMEOUT_SECONDS = 45
QUERY_TIMEOUT_SECONDS = 3.0
PROCESSES_MAX = 4

_calls = ThreadPoolExecutor(PROCESSES_MAX, "dns-provider")
_queries = ThreadPoolExecutor(8, "dns-challenge")


class LexiconProvider:
    """Implements `outside.DnsProvider`."""

    def __init__(self) -> None:
        self._processes = asyncio.Semaphore(PROCESSES_MAX)
        self._domains: WeakValueDictionary[str, _Domain] = WeakValueDictionary()

    async def create(
        self, record: pb.ChallengeRecord, options: Mapping[str, str], resolver: str
    ) -> Sequence[NameServer]:
        response = await self._call("create", record, options, resolver)
        return [NameServer(*server) for server in response["servers"]]

    async def delete(self, record: pb.ChallengeRecord, options: Mapping[str, str], resolver: str) -> None:
        await self._call("delete", record, options, resolver)

    async def is_served(self, record: pb.ChallengeRecord, server: NameServer) -> bool | None:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(_queries, _is_served, record.name, record.value, server)

    async def _call(
        self, action: str, record: pb.ChallengeRecord, options: Mapping[str, str], resolver: str
    ) -> dict[str, Any]:
        """Creates or deletes a record in a subprocess, one at a time per domain. Raises ProviderError."""
        request = {
            "action": action,
            "provider": record.provider,
            "options": dict(options),
            "name": record.name,
            "value": record.value,
            "resolver": resolver,
            "timeout_seconds": TIMEOUT_SECONDS,
        }
        failed = f"DNS provider {record.provider} did not {action} {record.name}"
        timeout = f"{failed}: no response within {TIMEOUT_SECONDS} s"
        domain = self._domains.setdefault(".".join(record.name.split(".")[-2:]), _Domain())
        loop = asyncio.get_running_loop()
        queued_at = loop.time()
        async with domain.lock, self._processes:
            if domain.timed_out_at > queued_at:
                # Else the last of many names would wait for the timeouts of all the others.
                raise ProviderError(timeout, is_sent=False)
            try:
                response = await _run(request)
            except subprocess.TimeoutExpired:
                domain.timed_out_at = loop.time()
                raise ProviderError(timeout, is_sent=True) from None
            except OSError as error:
                raise ProviderError(f"{failed}: {error.strerror}", is_sent=False) from None
        if "error" in response:
            raise ProviderError(f"{failed}: {response['error']}", is_sent=response.get("is_sent", False))
        return response


class _Domain:
    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        """Some providers read all records of a zone and write them back."""
        self.timed_out_at = -math.inf


async def _run(request: dict[str, Any]) -> dict[str, Any]:
    """Runs `lexicon_call` in a subprocess, and returns its response. Raises TimeoutExpired or OSError."""
    command = [sys.executable, "-P", "-m", f"{__package__}.lexicon_call"]
    # Providers log credentials, and tracebacks may have them.
    process = subprocess.Popen(  # noqa: ASYNC220
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )

    def communicate() -> bytes:
        with process:
            try:
                return process.communicate(json.dumps(request).encode(), TIMEOUT_SECONDS)[0]
            finally:
                process.kill()

    try:
        output = await asyncio.get_running_loop().run_in_executor(_calls, communicate)
    finally:
        process.kill()
    if process.returncode:
        reason = f"dns-lexicon has ended with status {process.returncode}; is it installed on the leader?"
        return {"error": reason, "is_sent": True}
    return dict(json.loads(output))


def _is_served(name: str, value: str, server: NameServer) -> bool | None:
    """Whether the name server has the TXT record with that value; None if the query fails. Blocks."""
    query = DNSRecord.question(name, "TXT")
    arguments = {"timeout": QUERY_TIMEOUT_SECONDS, "ipv6": ":" in server.address}
    try:
        response = DNSRecord.parse(query.send(*server, **arguments))
        if response.header.tc:
            response = DNSRecord.parse(query.send(*server, tcp=True, **arguments))
    except OSError, DNSError:
        return None
    if response.header.rcode not in (RCODE.NOERROR, RCODE.NXDOMAIN):
        return None
    return any(
        record.rtype == QTYPE.TXT and b"".join(record.rdata.data) == value.encode() for record in response.rr
    )
