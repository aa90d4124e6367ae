"""Sends one check over HTTP/3 to the cluster of `tollgate dev`, and prints the response.

Usage: python http3.py FOLDER [HOST:PORT], with the folder that `dev` prints. It needs aioquic.

What any client of a node's HTTP/3 must know:

- Verify the node's certificate against the cluster's name or the node's id. There is no Alt-Svc and no early data.
- A cluster secret gives an Ed25519 CA, which verifiers that follow the web's rules reject, as aioquic does with
  "Forbidden public key algorithm". For them, use an external CA; `dev` and `certs init` create one with P-256.
- Protected routes need a token even on loopback.
- Connections do not migrate, because peers share the port. After a change of address, requests hang until the idle
  timeout of at most two minutes, so give them a deadline and reconnect.
- A node sends GOAWAY when it leaves, and at quic.max_connection_age. Requests in flight finish. Later ones get
  H3_REQUEST_REJECTED and are not counted, so send them again on a new connection.
"""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any, cast

from aioquic.asyncio.client import connect
from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.h3.events import DataReceived, H3Event, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import QuicEvent

CLUSTER = "dev"


class Client(QuicConnectionProtocol):
    """Sends one request at a time."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.http = H3Connection(self._quic)
        self.events: asyncio.Queue[H3Event] = asyncio.Queue()

    def quic_event_received(self, event: QuicEvent) -> None:
        for http_event in self.http.handle_event(event):
            self.events.put_nowait(http_event)

    async def post(self, path: str, body: object) -> tuple[int, str]:
        stream = self._quic.get_next_available_stream_id()
        headers = {":method": "POST", ":scheme": "https", ":authority": CLUSTER, ":path": path}
        self.http.send_headers(stream, [(name.encode(), value.encode()) for name, value in headers.items()])
        self.http.send_data(stream, json.dumps(body).encode(), end_stream=True)
        self.transmit()
        status, content = 0, b""
        while True:
            event = await self.events.get()
            if isinstance(event, HeadersReceived):
                status = int(dict(event.headers)[b":status"])
            elif isinstance(event, DataReceived):
                content += event.data
            if isinstance(event, HeadersReceived | DataReceived) and event.stream_ended:
                return status, content.decode()


async def check(folder: Path, address: str) -> None:
    configuration = QuicConfiguration(alpn_protocols=H3_ALPN, server_name=CLUSTER)
    configuration.load_verify_locations(str(folder / "authority.pem"))
    configuration.load_cert_chain(folder / "client.pem", folder / "client.key")
    host, port = address.rsplit(":", 1)
    async with connect(host, int(port), configuration=configuration, create_protocol=Client) as client:
        print(*await cast(Client, client).post("/v1/check", {"attributes": {"ip": "203.0.113.7"}}))


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    node = sys.argv[2] if len(sys.argv) == 3 else "127.0.0.1:7601"
    asyncio.run(asyncio.wait_for(check(Path(sys.argv[1]), node), timeout=10))
