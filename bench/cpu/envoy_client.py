"""Calls Envoy's rate limit service with hand-made HTTP/2 frames, because Python's gRPC library cannot saturate a node."""

import random
import socket
import struct
import time
from dataclasses import dataclass

from compare import KEY, LIMIT, Server
from harness import servers

RULES = f"domain: default\ndescriptors:\n  - key: ip\n    rate_limit: {{unit: minute, requests_per_unit: {LIMIT}}}\n"
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
FIELDS = {
    ":method": "POST",
    ":scheme": "http",
    ":path": "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
    ":authority": "localhost",
    "content-type": "application/grpc",
    "te": "trailers",
}
FIRST_DYNAMIC_INDEX = 62
# `overall_code: OK`, which opens the response.
ADMITTED = b"\x08\x01"
GRPC_PREFIX = struct.Struct(">BI")


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


def short(data: bytes) -> bytes:
    """Under 128 bytes, HPACK and protobuf both put the length in one byte."""
    return bytes([len(data)]) + data


# As Envoy does, the first request adds its headers to HPACK's table, and the others refer to them.
FIRST_HEADERS = b"".join(b"\x40" + short(name.encode()) + short(value.encode()) for name, value in FIELDS.items())
LATER_HEADERS = bytes(0x80 | FIRST_DYNAMIC_INDEX + age for age in reversed(range(len(FIELDS))))


@dataclass
class EnvoyPort(Server):
    """A node's gRPC port. It has one connection at a time."""

    next_stream: int = 1

    def connect(self) -> socket.socket:
        connection, self.next_stream = super().connect(), 1
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0))
        connection.sendall(frame(SETTINGS, ACK, 0) + frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4)))
        return connection

    def request_for(self, key: int) -> bytes:
        entry = b"\x0a" + short(b"ip") + b"\x12" + short(super().request_for(key))
        message = b"\x0a" + short(b"default") + b"\x12" + short(b"\x0a" + short(entry))
        stream, self.next_stream = self.next_stream, self.next_stream + 2
        headers = frame(HEADERS, END_HEADERS, stream, FIRST_HEADERS if stream == 1 else LATER_HEADERS)
        return headers + frame(DATA, END_STREAM, stream, GRPC_PREFIX.pack(0, len(message)) + message)

    def receive(self, connection: socket.socket, calls: int = 1) -> bytes:
        """Reads until this many calls have ended, and returns the last message."""
        unread = message = b""
        while calls or unread:
            received = connection.recv(1 << 16)
            if not received:
                raise SystemExit("the node closed the connection")
            unread += received
            while len(unread) >= (end := 9 + int.from_bytes(unread[:3])):
                kind, flags = unread[3:5]
                if kind == DATA:
                    message = unread[9 + GRPC_PREFIX.size : end]
                calls -= kind == HEADERS and flags & END_STREAM
                unread = unread[end:]
        return message

    def is_admission(self, response: bytes) -> bool:
        return response.startswith(ADMITTED)

    def saturate(self, seconds: int) -> int:
        checks, end = 0, time.monotonic() + seconds
        with self.connect() as connection:
            while time.monotonic() < end:
                connection.sendall(b"".join(self.request_for(random.randrange(self.keys)) for _ in range(self.connections)))
                if not self.is_admission(self.receive(connection, self.connections)):
                    raise SystemExit("a call was not admitted")
                checks += self.connections
        return checks


def envoy_port(cluster: servers.Cluster) -> Server:
    port = int(cluster["nodes"][0]["grpc"].rsplit(":")[-1])
    return EnvoyPort([node["pid"] for node in cluster["nodes"]], port, KEY)
