"""TLS for `https://` nodes.

The `ssl` module encrypts in memory and never sees the socket, because eventlet and gevent each replace its sockets,
and only in contexts created after their patch.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass

from ._connection import Connection, Steps, T
from ._errors import RequestError

Path = str | os.PathLike[str]


@dataclass(frozen=True)
class TlsFiles:
    """The client's PEM files."""

    ca_file: Path | None
    cert_file: Path | None
    key_file: Path | None

    def __bool__(self) -> bool:
        return bool(self.ca_file or self.cert_file or self.key_file)

    def load(self) -> ssl.SSLContext:
        """A context that verifies the server's certificate and name."""
        if self.key_file and not self.cert_file:
            raise ValueError("key_file needs cert_file")
        try:
            context = ssl.create_default_context(cafile=self.ca_file or None)
        except OSError as error:
            raise ValueError(f"cannot load ca_file {self.ca_file} as PEM certificates: {error}") from error
        if self.ca_file:
            # Since 3.13, Python rejects a CA without key usage, which is what a plain `openssl req -x509` creates.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.cert_file:
            try:
                context.load_cert_chain(self.cert_file, self.key_file or None, _refuse_password)
            except OSError as error:
                files = f"cert_file {self.cert_file} and the key in {self.key_file or 'the same file'}"
                raise ValueError(f"cannot load {files} as PEM: {error}") from error
        return context


def _refuse_password() -> str:
    # OpenSSL would otherwise wait for a password on the terminal.
    raise ValueError("the private key of cert_file is encrypted; give a key_file without a password")


class TlsConnection(Connection):
    """A connection whose TLS errors are `RequestError`, because waiting does not fix a wrong certificate."""

    __slots__ = ("_incoming", "_outgoing", "_tls", "_url")

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, host: str, url: str) -> None:
        super().__init__(sock)
        self._url = url
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    def handshake(self) -> Steps[None]:
        """The handshake's last message may remain to be sent with the first request."""
        return self._complete(self._tls.do_handshake)

    def _transfer(self, data: bytes) -> Steps[bytes]:
        while data:
            data = data[self._tls.write(data) :]
        if chunk := (yield from self._complete(lambda: self._tls.read(65536))):
            return chunk
        raise ConnectionResetError("the connection closed before the response was complete")

    def _complete(self, step: Callable[[], T]) -> Steps[T]:
        while True:
            try:
                return step()
            except ssl.SSLWantReadError:
                pass
            except (ssl.SSLZeroReturnError, ssl.SSLEOFError) as error:
                raise ConnectionResetError("the server ended the TLS session") from error
            except ssl.SSLError as error:
                advice = "check the URL, ca_file, cert_file and the server's certificate"
                raise RequestError(f"TLS with {self._url} failed: {error}; {advice}") from error
            self._incoming.write((yield from super()._transfer(self._outgoing.read())))
