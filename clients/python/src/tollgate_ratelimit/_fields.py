"""Keeps only those parts of a described request that the node has asked for."""

from __future__ import annotations

from typing import Any
from urllib.parse import unquote

from ._errors import RequestError
from ._reading import Reading


class Fields:
    """A list such as `header.x-key query.key cookie.session`."""

    def __init__(self, text: str) -> None:
        self.text = text
        names = text.split()
        self.may_take_permit = "permit" in names
        self._is_all = "*" in names
        self._has_whole_query = "url.query" in names
        self._headers, self._parameters, self._cookies = (
            {name.removeprefix(source) for name in names if name.startswith(source)}
            for source in ("header.", "query.", "cookie.")
        )

    def select(self, description: dict[str, Any]) -> dict[str, Any]:
        """Also respells the headers that it keeps, and replaces the `Reading` with its header."""
        selected, reading = description.copy(), description["reading"]
        selected["fields"], selected["reading"] = self.text, reading.header
        selected["headers"] = self._lines(description["headers"], reading)
        if not self._is_all:
            selected["target"] = self._target(description["target"])
        return selected

    def _target(self, target: str) -> str:
        path, _, query = target.partition("?")
        if not query or self._has_whole_query:
            return target
        if not self._parameters:
            return f"{path}?"
        pairs = [pair for pair in query.split("&") if unquote(pair.partition("=")[0]) in self._parameters]
        return f"{path}?{'&'.join(pairs)}"

    def _lines(self, headers: list[str], reading: Reading) -> list[str]:
        lines: list[str] = []
        for at in range(0, len(headers), 2):
            name = headers[at].lower()
            if name in self._headers or self._is_all:
                lines += name, reading.respell(name, headers[at + 1])
            elif name == "cookie" and self._cookies:
                pairs = reading.respell(name, headers[at + 1]).split(";")
                lines += name, ";".join(pair for pair in pairs if pair.partition("=")[0].strip() in self._cookies)
        return lines


class KnownFields:
    """The last list that a node has sent for one limiter."""

    def __init__(self) -> None:
        self.latest = Fields("")


class MissingFields(RequestError):
    """The node has charged nothing, and asks for a repeat with these fields."""

    def __init__(self, text: str) -> None:
        super().__init__("the nodes keep asking for other fields, so their policies differ", 428)
        self.fields = Fields(text)
