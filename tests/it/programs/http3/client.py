"""Scenarios for aioquic, run in the folder of `tollgate dev`. Usage: client.py QUIC HTTP SCENARIO ARGUMENT..."""

import asyncio
import http.client
import json
import os
import re
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field

import aioquic.asyncio
from aioquic.h3.connection import ErrorCode, FrameType, H3Connection, encode_frame
from aioquic.h3.events import HeadersReceived
from aioquic.quic import events
from aioquic.quic.configuration import QuicConfiguration

QUIC, HTTP, SCENARIO, *ARGUMENTS = sys.argv[1:]
MIB = 1 << 20
RECEIPT = re.compile(rb'"id":"[^"]*"')
RESERVED_FRAME = 0x21
SERVER_CONTROL_STREAM = 3


@dataclass
class Stream:
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    raw: bytes = b""
    ended: bool = False
    error: int | None = None


class Client(aioquic.asyncio.QuicConnectionProtocol):
    def __init__(self, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, **options)
        self.quic = self._quic
        self.h3 = H3Connection(self.quic)
        self.streams: dict[int, Stream] = defaultdict(Stream)
        self.changed = asyncio.Event()
        self.close_code: int | None = None

    def quic_event_received(self, event: events.QuicEvent) -> None:
        if isinstance(event, events.ConnectionTerminated):
            self.close_code = event.error_code
        elif isinstance(event, events.StreamReset | events.StopSendingReceived):
            self.streams[event.stream_id].error = event.error_code
        elif isinstance(event, events.StreamDataReceived):
            self.streams[event.stream_id].raw += event.data
            self.streams[event.stream_id].ended |= event.end_stream
        for received in self.h3.handle_event(event):
            stream = self.streams[received.stream_id]
            if isinstance(received, HeadersReceived):
                stream.headers = {name.decode(): value.decode() for name, value in received.headers}
                stream.status = int(stream.headers.pop(":status"))
            else:
                stream.body += getattr(received, "data", b"")
        self.changed.set()

    async def until(self, condition: Callable[[], object]) -> None:
        self.transmit()
        while not condition():
            if self.close_code is not None:
                raise ConnectionError(self.close_code)
            self.changed.clear()
            await self.changed.wait()

    def begin(self, line: str, *headers: tuple[str, str]) -> int:
        method, path = line.split()
        head = [(":method", method), (":scheme", "https"), (":authority", "localhost"), (":path", path), *headers]
        stream = self.quic.get_next_available_stream_id()
        self.h3.send_headers(stream, [(name.encode(), value.encode()) for name, value in head])
        return stream

    def begin_raw(self, data: bytes) -> int:
        stream = self.quic.get_next_available_stream_id()
        self.quic.send_stream_data(stream, data)
        return stream

    async def finish(self, stream: int, body: bytes | None = None) -> Stream:
        if body is not None:
            self.h3.send_data(stream, body, end_stream=True)
        await self.until(lambda: self.streams[stream].ended)
        return self.streams[stream]

    async def request(self, line: str, body: bytes = b"", *headers: tuple[str, str]) -> Stream:
        return await self.finish(self.begin(line, *headers), body)

    async def error(self, stream: int) -> int | None:
        await self.until(lambda: self.streams[stream].error is not None)
        return self.streams[stream].error


def connect(certificate: str | None = "client", alpn: str = "h3") -> AbstractAsyncContextManager[Client]:
    configuration = QuicConfiguration(alpn_protocols=[alpn], server_name="dev", cafile="authority.pem")
    if certificate:
        configuration.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
    host, port = QUIC.split(":")
    return aioquic.asyncio.connect(host, int(port), configuration=configuration, create_protocol=Client)


def tcp(line: str, body: bytes = b"") -> Stream:
    connection = http.client.HTTPConnection(HTTP.removeprefix("http://"))
    connection.request(*line.split(), body)
    response = connection.getresponse()
    return Stream(response.status, dict(response.getheaders()), response.read())


def check(ip: str, cost: int = 1) -> bytes:
    return json.dumps({"attributes": {"ip": ip}, "cost": cost}).encode()


def remaining(ip: str) -> int:
    return int(tcp("POST /v1/check", check(ip, 0)).headers["x-ratelimit-remaining"])


async def same_as_tcp() -> None:
    async with connect() as client:
        for line, body, status in [
            ("POST /v1/check", check("a", 0), 200),
            ("POST /v1/check", check("a", 4), 429),
            ("POST /v1/check", check("a", 0).ljust(MIB), 200),
            ("POST /v1/check", check("a", 0).ljust(MIB + 1), 413),
            ("POST /v1/check", b"{", 400),
            ("POST /v1/checks", b'{"checks": [%b]}' % b",".join([check("a", 0)] * 200), 200),
            ("GET /v1/check", b"", 405),
            ("GET /v1/forward-auth/nope", b"", 404),
            ("GET /openapi.json", b"", 200),
            ("GET /readyz", b"", 200),
        ]:
            ours, theirs = await client.request(line, body), tcp(line, body)
            assert ours.status == theirs.status == status, (ours, theirs)
            assert RECEIPT.sub(b"", ours.body) == RECEIPT.sub(b"", theirs.body), (ours, theirs)
            assert int(ours.headers["content-length"]) == len(ours.body)
            assert ours.headers.keys() == theirs.headers.keys(), (ours.headers, theirs.headers)
            for name in ours.headers.keys() - {"content-length", "date", "x-ratelimit-reset"}:
                assert ours.headers[name] == theirs.headers[name], name
        await client.request("GET /v1/forward-auth/default")
        assert remaining("127.0.0.1") == 2


async def concurrent() -> None:
    # quinn returns the credit of finished streams in batches, so only a new connection is sure to have all 128.
    async with connect() as client:
        # The 128th concurrent stream is served while the others are still open.
        held = [client.begin("POST /v1/check") for _ in range(127)]
        assert (await client.request("GET /livez")).status == 200
        held += [client.begin("POST /v1/check") for _ in range(173)]
        responses = await asyncio.gather(*(client.finish(stream, check("flooded")) for stream in held))
        assert sorted(response.status for response in responses) == [200] * 3 + [429] * 297


async def bad_input() -> None:
    async with connect() as client:
        slow_head, slow_body = client.begin_raw(b"\x01\x20"), client.begin("POST /v1/check")
        client.h3.send_data(slow_body, check("a"), end_stream=False)
        truncated = await client.request("POST /v1/check", check("a"), ("content-length", "999"))
        assert truncated.status == 400, truncated

        oversized = client.begin("POST /v1/check")
        client.h3.send_data(oversized, check("a").ljust(8 * MIB), end_stream=False)
        assert (await client.finish(oversized)).status == 413
        assert await client.error(oversized) == ErrorCode.H3_NO_ERROR
        # In QPACK, the two zeros start a header block, 0xDD is `accept: */*` and 0xD1 is `:method: GET`.
        large_head = client.begin_raw(encode_frame(FrameType.HEADERS, b"\0\0" + b"\xdd" * 2000))
        assert (await client.finish(large_head)).status == 431
        padding = client.begin_raw(encode_frame(RESERVED_FRAME, bytes(8 * MIB)))
        assert await client.error(padding) == ErrorCode.H3_EXCESSIVE_LOAD
        async with connect() as other:
            other.begin_raw(encode_frame(FrameType.HEADERS, bytes(MIB + 1)))
            await other.until(lambda: other.close_code is not None)
            assert other.close_code == ErrorCode.H3_EXCESSIVE_LOAD
        largest_head = client.begin_raw(encode_frame(FrameType.HEADERS, b"\0\0".ljust(MIB, b"\xdd")))
        assert (await client.finish(largest_head)).status == 431
        no_path = client.begin_raw(encode_frame(FrameType.HEADERS, b"\0\0\xd1"))
        assert await client.error(no_path) == ErrorCode.H3_MESSAGE_ERROR

        assert (await client.finish(slow_body)).status == 408
        await client.error(slow_head)
        assert remaining("a") == 3
        with_empty_frame = client.begin("POST /v1/check")
        client.h3.send_data(with_empty_frame, b"", end_stream=False)
        assert (await client.finish(with_empty_frame, check("a"))).status == 200


async def refused(certificate: str | None = "client", alpn: str = "h3") -> None:
    try:
        async with connect(certificate, alpn) as client:
            response = await client.request("POST /v1/check", check("refused"))
    except ConnectionError:
        assert remaining("refused") == 3
    else:
        raise AssertionError(response)


async def strangers() -> None:
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=client -keyout other.key "
        "-out other.pem -addext subjectAltName=URI:tollgate://dev/client/client"
    )
    await asyncio.to_thread(subprocess.check_call, command.split())
    await refused(None)
    await refused("other")
    await refused(alpn="hq-interop")
    async with connect() as client:
        assert (await client.request("GET /v1/cluster")).status == 401


async def open_with_token(token: str) -> None:
    async with connect(None) as client:
        await client.request("POST /v1/check", check("a"))
        for presented, status, left in [(None, 401, 2), ("wrong", 401, 2), (token, 200, 3)]:
            headers = [("authorization", f"Bearer {presented}")] if presented else []
            response = await client.request("POST /v1/refund", check("a"), *headers)
            assert (response.status, remaining("a")) == (status, left), response


async def goaway(node_to_stop: str | None = None) -> None:
    async with connect() as client:
        in_flight = client.begin("POST /v1/check")
        await client.request("GET /livez")
        if node_to_stop:
            os.kill(int(node_to_stop), signal.SIGTERM)
        frame = encode_frame(FrameType.GOAWAY, bytes([client.quic.get_next_available_stream_id()]))
        await client.until(lambda: client.streams[SERVER_CONTROL_STREAM].raw.endswith(frame))
        assert await client.error(client.begin_raw(b"\x01")) == ErrorCode.H3_REQUEST_REJECTED
        assert (await client.finish(in_flight, check("a"))).status == 200
        await client.wait_closed()
        assert client.close_code == ErrorCode.H3_NO_ERROR, client.close_code


asyncio.run(asyncio.wait_for(globals()[SCENARIO](*ARGUMENTS), 120))
