"""Real clients with their default timeouts, a thread each. Runs in a container, and outside of the swarm.

Reads its plan from its argument, connects, and prints "ready". A first line on its standard input starts the
calls, and a second marks the fault. At the plan's end it prints a `Result` for each client, as JSON.

A client is *busy* (calls all the time), *idle* (calls once more, late), *waiting* (its answer is held back),
or *fresh* (busy, with a new connection for each call). After an error it connects again, as programs do.
"""

import asyncio
import json
import logging
import os
import sys
import threading
import time
import warnings
from collections.abc import Callable
from dataclasses import asdict, dataclass, field

import aiohttp
import grpc
import psycopg
import redis
import requests

PAUSE_SECONDS = 0.2

Call = Callable[[float], str]
"""Takes the seconds for which the answer is to be held back, and returns the node that gave it."""


@dataclass
class Plan:
    clients: list[tuple[str, str, str]]
    """Kind, path and address of each."""
    modes: list[str]
    copies: int
    """So that each replica has one."""
    host: str
    """The name of the route."""
    hold_seconds: float
    idle_seconds: float
    seconds: float
    """From the fault to the end; 0: until the end of the standard input."""


@dataclass
class Result:
    kind: str
    path: str
    mode: str
    node: str = ""
    """That of its first answer."""
    calls: int = 0
    errors: list[str] = field(default_factory=list)
    stall_seconds: float = 0.0
    """The longest that it has waited for an error, or for an answer that was due."""
    hangs: bool = False
    """Whether it was still waiting for an overdue answer at the end."""
    works: bool = True
    """Whether its last call was answered."""


def pool(address: str, mode: str, plan: Plan) -> Call:
    session = requests.Session()
    session.trust_env, session.verify = False, False
    session.headers.update({"Host": plan.host} | ({"Connection": "close"} if mode == "fresh" else {}))

    def call(hold: float) -> str:
        # No proxy repeats a POST.
        response = session.post(f"{address}/?hold={hold}")
        response.raise_for_status()
        return response.text

    return call


def channel(address: str, _mode: str, _plan: Plan) -> Call:
    # Channels to one address would share a connection.
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    method = grpc.insecure_channel(address, options).unary_unary("/node/call")
    return lambda hold: str(method(str(hold).encode()).decode())


def websocket(address: str, mode: str, plan: Plan) -> Call:
    loop = asyncio.new_event_loop()

    async def connect() -> aiohttp.ClientWebSocketResponse:
        url = f"{address}/push?every={PAUSE_SECONDS if mode == 'busy' else plan.hold_seconds}"
        return await aiohttp.ClientSession().ws_connect(url, ssl=False, headers={"Host": plan.host})

    listener = loop.run_until_complete(connect())
    return lambda _: loop.run_until_complete(listener.receive_str())


def database(address: str, _mode: str, _plan: Plan) -> Call:
    connection = psycopg.connect(f"postgresql://postgres@{address}/postgres", autocommit=True)
    query = "select pg_read_file('/data/node'), pg_sleep(%s)"
    return lambda hold: str(next(connection.execute(query, [hold]))[0], "ascii")


def subscriber(address: str, mode: str, _plan: Plan) -> Call:
    """One that is not busy listens to a channel on which nothing is published."""
    # A client with a pool of its own would close it when it is collected, and so move the subscription.
    connections = redis.ConnectionPool.from_url(f"redis://{address}", decode_responses=True)
    client = redis.Redis(connection_pool=connections)
    # The subscription takes over the connection of this command.
    first = [client.config_get("dbfilename")["dbfilename"]]
    subscription = client.pubsub(ignore_subscribe_messages=True)
    subscription.subscribe(mode)

    def call(hold: float) -> str:
        if first:
            return str(first.pop())
        if mode == "busy":
            return str(next(subscription.listen())["data"])
        deadline = time.monotonic() + hold
        while (left := deadline - time.monotonic()) > 0:
            subscription.get_message(timeout=left)
        subscription.ping()
        return str(next(each for each in subscription.listen() if each["type"] == "pong")["type"])

    return call


KINDS = {"HTTP pool": pool, "nginx": pool, "gRPC": channel, "WebSocket": websocket, "psycopg": database}
KINDS["Redis subscriber"] = subscriber
LISTENERS = ("WebSocket", "Redis subscriber")
"""For these, to be idle is to wait."""


class Client:
    def __init__(self, result: Result, address: str, plan: Plan) -> None:
        self.result = result
        self._plan = plan
        self._connect = lambda: KINDS[result.kind](address, result.mode, plan)
        self._call: Call | None = self._connect()
        self._began = self._due = 0.0
        """Of the present call; 0 between calls."""
        result.node = self._call(0)

    def run(self, fault: threading.Event, times: list[float]) -> None:
        """`times` has the time of the fault, once that is set."""
        mode = self.result.mode
        if mode == "idle":
            fault.wait()
            time.sleep(self._plan.idle_seconds)
        self._try(self._plan.hold_seconds if mode == "waiting" else 0, times)
        while mode in ("busy", "fresh") or not self.result.works:
            if self.result.kind not in LISTENERS or not self.result.works:
                time.sleep(PAUSE_SECONDS)
            self._try(0, times)

    def finish(self, now: float, fault_at: float) -> Result:
        if self._began and now - self._due > 2:
            self.result.hangs = True
            self.result.stall_seconds = max(self.result.stall_seconds, now - max(self._began, fault_at))
        return self.result

    def _try(self, hold: float, times: list[float]) -> None:
        result = self.result
        self._due = time.monotonic() + hold
        self._began = since = self._due - hold
        try:
            self._call = self._call or self._connect()
            self._call(hold)
            since, result.works = self._due, True
        except Exception as error:
            result.errors.append(f"{type(error).__name__}: {error}"[:200])
            # Pools and channels connect again by themselves.
            self._call = self._call if result.kind in ("HTTP pool", "nginx", "gRPC") else None
            result.works = False
        self._began = 0.0
        result.calls += 1
        if times:
            result.stall_seconds = max(result.stall_seconds, time.monotonic() - max(since, times[0]))


def modes_of(kind: str, plan: Plan) -> list[str]:
    skipped = {"idle"} if kind in LISTENERS else set()
    return [mode for mode in plan.modes if mode not in skipped and (mode != "fresh" or kind == "HTTP pool")]


def main() -> None:
    warnings.simplefilter("ignore")
    logging.disable()
    plan = Plan(**json.loads(sys.argv[1]))
    clients = [
        Client(Result(kind, path, mode), address, plan)
        for kind, path, address in plan.clients
        for mode in modes_of(kind, plan)
        for _ in range(plan.copies)
    ]
    fault, times = threading.Event(), list[float]()
    print("ready", flush=True)
    sys.stdin.readline()
    for client in clients:
        threading.Thread(target=client.run, args=(fault, times), daemon=True).start()
    sys.stdin.readline()
    times.append(time.monotonic())
    fault.set()
    ending = threading.Thread(target=sys.stdin.read, daemon=True)
    ending.start()
    ending.join(plan.seconds or None)
    now = time.monotonic()
    print(json.dumps([asdict(client.finish(now, times[0])) for client in clients]), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
