"""Fixtures: one cluster, each library, and tools that record their calls."""

import asyncio
import shutil
import uuid
from pathlib import Path

import pytest
from cluster import PATIENCE, dev_cluster
from libraries import LIBRARIES

from tollgate_ratelimit import AsyncClient, Client, RateLimited, _tally


@pytest.fixture(scope="session")
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def flush_warnings():
    """Keeps a test's last warnings out of the next test's log."""
    yield
    _tally.flush_all()


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    policies = shutil.copy(Path(__file__).with_name("policies.toml"), tmp_path_factory.mktemp("cluster"))
    with dev_cluster(policies) as cluster:
        yield cluster


@pytest.fixture
def tollgate(cluster):
    return AsyncClient(cluster.urls[0], timeout=PATIENCE)


@pytest.fixture(params=LIBRARIES, ids=lambda library: library.name)
def library(request):
    return request.param


@pytest.fixture
def user():
    return uuid.uuid4().hex


@pytest.fixture
def token(user):
    return f"claims.{user}.app"


@pytest.fixture
def tools(cluster):
    return Tools(Client(cluster.urls[0], timeout=PATIENCE))


class Tools(list):
    def __init__(self, client):
        super().__init__([self.search, self.other, self.job, self.nested])
        self.searches = self.running = self.most_running = 0
        self.may_end = asyncio.Event()
        self._client = client

    async def search(self) -> str:
        self.searches += 1
        return "found"

    async def other(self) -> str:
        return "other"

    async def job(self, fails: bool = False) -> str:
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        try:
            await self.may_end.wait()
        finally:
            self.running -= 1
        if fails:
            raise RuntimeError("the job failed")
        return "done"

    def nested(self) -> str:
        raise RateLimited(self._client.check(policy="never"))
