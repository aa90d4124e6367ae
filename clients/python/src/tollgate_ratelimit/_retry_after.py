"""Reads how long a vendor asks its callers to wait."""

from __future__ import annotations

import calendar
import re
import time
from collections.abc import Iterable
from email.utils import parsedate_tz
from typing import NamedTuple, Protocol

from ._tally import logger

MAX_PAUSE_SECONDS = 3600
_NUMBER = re.compile(r"[0-9]+(\.[0-9]*)?")


class Headers(Protocol):
    def items(self) -> Iterable[tuple[str, str]]: ...


class RetryAfter(NamedTuple):
    """The time for a pause."""

    seconds: float
    capped: bool
    """The vendor asked for more than an hour, which is the longest pause."""


def retry_after(headers: Headers, default: float = 5) -> RetryAfter:
    """Reads a response's `retry-after-ms`, or its `Retry-After` as seconds or a date. Otherwise returns `default`."""
    values = {name.lower(): value.strip() for name, value in headers.items()}
    milliseconds, text = values.get("retry-after-ms", ""), values.get("retry-after", "")
    if _NUMBER.fullmatch(milliseconds):
        seconds = float(milliseconds) / 1000
    elif _NUMBER.fullmatch(text):
        seconds = float(text)
    elif end := _unix_time(text):
        # The vendor's clock may differ from this one.
        seconds = max(end - (_unix_time(values.get("date", "")) or time.time()), 0)
    else:
        seconds = default
    if seconds > MAX_PAUSE_SECONDS:
        logger.warning("A vendor asks to wait %.0f s, but a pause lasts at most an hour", seconds)
    return RetryAfter(min(seconds, MAX_PAUSE_SECONDS), seconds > MAX_PAUSE_SECONDS)


def _unix_time(text: str) -> float | None:
    try:
        parts = parsedate_tz(text)
        return calendar.timegm(parts[:6]) - (parts[9] or 0) if parts else None
    except (ValueError, OverflowError):
        return None
