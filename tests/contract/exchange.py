"""An end user's request, and the two ways to send it: to a site, or as attributes to the node's API."""

import http.client
import json
import socket
from dataclasses import dataclass, field
from urllib.parse import parse_qsl

from cluster import PATIENCE

PROXY_ADDRESS = "127.0.0.1"
"""The only loopback address that nodes and sites trust."""
VISITOR = "127.1.0.1"


@dataclass
class Step:
    status: int
    """What the end user must get."""
    line: str = "GET /"
    headers: list[str] = field(default_factory=list)
    source: str = VISITOR
    reads: dict[str, str] = field(default_factory=dict)
    """The attributes that differ from the request's literal text."""
    body: str = ""

    def attributes(self) -> dict[str, str]:
        """What a caller of /v1/check would pass. This shares no code with the node's reading of a request."""
        method, target = self.line.split()
        path, _, query = target.partition("?")
        headers = (header.split(": ", 1) for header in self.headers)
        return (
            {"ip": self.source, "method": method, "path": path, "header.content-length": str(len(self.body))}
            | {f"query.{name}": value for name, value in parse_qsl(query)}
            | {f"header.{name.lower()}": value for name, value in headers}
            | self.reads
        )


@dataclass
class Response:
    status: int
    headers: dict[str, str]
    body: str

    def text(self) -> str:
        return "".join(f"{name}: {value}\n" for name, value in self.headers.items()) + self.body


def send(port: int, step: Step) -> Response:
    """Sends a request exactly as given, one byte for each character."""
    lines = [f"{step.line} HTTP/1.1", *step.headers, "Connection: close", f"Content-Length: {len(step.body)}"]
    if not any(line.startswith("Host:") for line in lines):
        lines.append("Host: localhost")
    with socket.socket() as connection:
        connection.settimeout(PATIENCE)
        # Otherwise each closed connection would keep its port from all destinations for a minute.
        connection.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, 1)
        connection.bind((step.source, 0))
        connection.connect(("127.0.0.1", port))
        connection.sendall("\r\n".join([*lines, "", step.body]).encode("latin-1"))
        with http.client.HTTPResponse(connection, method=step.line.split()[0]) as response:
            response.begin()
            headers = {name.lower(): value for name, value in response.headers.items()}
            return Response(response.status, headers, response.read().decode())


def call(port: int, path: str, **fields: object) -> Response:
    return send(port, Step(200, f"POST {path}", source=PROXY_ADDRESS, body=json.dumps(fields)))
