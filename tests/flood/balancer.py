"""A TCP balancer between an application and its nodes, which can also drop traffic or answer only probes."""

import random
import selectors
import socket
import socketserver
import threading
import time
from contextlib import contextmanager, suppress

READY = b"HTTP/1.1 200 OK\r\n%bcontent-length: 0\r\n\r\n"
WITHDRAWS = b"tollgate-withdraw: on-close\r\ntollgate-backlog: 0\r\n"


@contextmanager
def serving(server):
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


class Balancer(socketserver.ThreadingTCPServer):
    """Like a Kubernetes Service, it picks one of `ports` at random for each connection, even if that node is stalled."""

    daemon_threads = True
    request_queue_size = 1024

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), Relay)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.ports = [port]
        self.dropped_port = None
        self.checks = 0
        self.response_delay = 0
        self.probe_response = None
        self.random = random.Random(1)

    def answer_only_probes(self, withdraws):
        self.probe_response = READY % (WITHDRAWS if withdraws else b"")

    @contextmanager
    def dropping(self, node):
        """Discards what clients send to the node. Responses that are on their way still arrive."""
        self.dropped_port = node.port
        try:
            yield
        finally:
            self.dropped_port = None


class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        port = self.server.random.choice(self.server.ports)
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as node:
            selector = selectors.PollSelector()
            for end in (self.request, node):
                selector.register(end, selectors.EVENT_READ)
            while True:
                source = selector.select()[0][0].fileobj
                if not (data := source.recv(65536)):
                    return
                self.server.checks += data.startswith(b"POST /v1/check-request")
                if source is node:
                    time.sleep(self.server.response_delay)
                    self.request.sendall(data)
                elif self.server.probe_response:
                    self.request.sendall(self.server.probe_response if data.startswith(b"GET") else b"")
                elif port != self.server.dropped_port:
                    node.sendall(data)
