"""Client for Tollgate, a distributed rate limiter.

The submodules `asgi`, `wsgi`, `django`, `fastapi`, `flask`, `rest_framework` and `limits` connect it to frameworks.
"""

from ._async_client import AsyncClient, AsyncReservation
from ._client import Client, Reservation
from ._decision import Decision, LimitState
from ._errors import RateLimited, RequestError, TollgateError, Unavailable
from ._version import __version__ as __version__

__all__ = [
    "AsyncClient",
    "AsyncReservation",
    "Client",
    "Decision",
    "LimitState",
    "RateLimited",
    "RequestError",
    "Reservation",
    "TollgateError",
    "Unavailable",
]
