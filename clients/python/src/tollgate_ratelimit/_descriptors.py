"""Spare file descriptors, so that a process whose end users hold all the others can still reach a node."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import suppress

_SPARES = 4
_SPARES_FOR_PROBES = 2

_spares: list[int] = []


def refill_spares() -> None:
    with suppress(OSError):
        while len(_spares) < _SPARES:
            _spares.append(os.open(os.devnull, os.O_RDONLY))


def open_socket(family: int, is_probe: bool) -> socket.socket:
    """Gives up a spare descriptor if the process has no other."""
    try:
        return socket.socket(family, socket.SOCK_STREAM)
    except OSError as error:
        if error.errno not in (errno.EMFILE, errno.ENFILE) or len(_spares) <= (0 if is_probe else _SPARES_FOR_PROBES):
            raise
    with suppress(IndexError, OSError):
        spare = _spares.pop()
        # A daemon closes all descriptors when it starts, so the number may now belong to another file.
        if os.path.samestat(os.fstat(spare), os.stat(os.devnull)):
            # gevent defers `os.close`.
            os.closerange(spare, spare + 1)
    return socket.socket(family, socket.SOCK_STREAM)
