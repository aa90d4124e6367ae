"""HTTP clients, each with a loopback address of its own, and the load that they send."""

import asyncio
import itertools
import re
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress

from cluster import PATIENCE

ADDRESSES = (f"127.1.{number // 250}.{number % 250 + 1}" for number in itertools.count())
CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)")
CONNECTION_ERRORS = (OSError, asyncio.IncompleteReadError)


class Client:
    def __init__(self, port, path, headers):
        self.port = port
        self.address = next(ADDRESSES)
        self.request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode()

    def send(self):
        """Sends a request on a new connection. Returns its status, or None without a response."""

        async def once():
            async with self.connect() as streams:
                return await self.exchange(*streams)

        with suppress(*CONNECTION_ERRORS):
            return asyncio.run(asyncio.wait_for(once(), PATIENCE))

    @asynccontextmanager
    async def connect(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, local_addr=(self.address, 0))
        # A reset on close leaves no port in TIME_WAIT.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    async def exchange(self, reader, writer):
        writer.write(self.request)
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        if length := CONTENT_LENGTH.search(head):
            await reader.readexactly(int(length[1]))
        elif b"chunked" in head:
            await reader.readuntil(b"\r\n\r\n")
        status = int(head[9:12])
        # The gRPC recipes refuse with 200.
        return 429 if status == 200 and b"\r\nretry-after:" in head else status


class Customers:
    """Clients that each send one request after another."""

    def __init__(self, clients: list[Client]) -> None:
        self.clients = clients
        self.statuses: list[int | None] = []
        self._is_over = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Awaits the last responses, because a customer who disconnects may or may not be charged."""
        with ThreadPoolExecutor(len(self.clients)) as pool:
            results = pool.map(self._send, self.clients)
            try:
                yield
            finally:
                self._is_over.set()
            list(results)

    def await_responses(self) -> None:
        target = len(self.statuses) + 5 * len(self.clients)
        expect("the site responds", lambda: len(self.statuses) >= target)

    def _send(self, client: Client) -> None:
        while not self._is_over.is_set():
            self.statuses.append(client.send())


class Flood:
    """Opens all connections, and then repeats the request on each without a pause. Reopens those that close."""

    def __init__(self, client, connections):
        self.client = client
        self.connections = connections
        self.statuses = Counter()
        self.connected = set()
        self.is_over = False

    async def run(self):
        start = asyncio.Event()
        tasks = [asyncio.create_task(self.retry(number, start)) for number in range(self.connections)]
        # A server that is short of descriptors never accepts them all.
        deadline = time.monotonic() + 1.5
        while not self.is_over:
            if len(self.connected) == self.connections or time.monotonic() > deadline:
                start.set()
            await asyncio.sleep(0.05)
        for task in tasks:
            if not task.cancel():
                task.result()

    async def retry(self, number, start):
        while True:
            with suppress(*CONNECTION_ERRORS):
                async with self.client.connect() as streams:
                    self.connected.add(number)
                    await start.wait()
                    while True:
                        status = await self.client.exchange(*streams)
                        self.statuses[status] += 1
            await asyncio.sleep(0.01)


@contextmanager
def flooding(client, connections):
    """Yields a flood once it has had a response. At the end, it abandons the requests in flight."""
    flood = Flood(client, connections)
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(asyncio.run, flood.run())
        try:
            expect("the flood gets a response", lambda: flood.statuses or not connections)
            yield flood
        finally:
            flood.is_over = True
            result.result()


def expect(description, condition, seconds=PATIENCE):
    """`description` may be a function, to show the state at the end."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds} s: {description() if callable(description) else description}")
        time.sleep(0.02)
