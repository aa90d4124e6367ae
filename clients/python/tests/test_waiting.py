"""Calls with `max_wait` whose caller is cancelled, or whose node stalls."""

import asyncio
import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
from cluster import PATIENCE, free_port, send, single_node, wait_until
from relay import relay_to
from test_client import ONE_PERMIT

from tollgate_ratelimit import AsyncClient, Client, _node
from tollgate_ratelimit._connection import Connection, run

POLICIES = """limit = [
  { name = "quota", key = ["user"], algorithm = "sliding-log", limit = 100, window = "1h" },
  { name = "running", key = ["user"], algorithm = "concurrency", limit = 1, ttl = "1h" },
]"""
USER = {"user": "u"}


def used(port):
    counts = {}

    def read(limit):
        status, _, body = send(port, f"/v1/keys?policy=default&limit={limit}&attr.user=u")
        counts[limit] = json.loads(body).get("used")
        return status == 200

    # A node can respond with 503 just after a stall.
    wait_until(lambda: read("quota") and read("running"))
    return counts


@pytest.fixture
def port(tmp_path):
    port = free_port()
    with single_node(tmp_path, port, policies=POLICIES):
        yield port


@pytest.fixture
def waits(monkeypatch):
    """The requests with `max_wait` that have been sent."""
    requests, exchange = [], Connection.exchange

    def record(connection, request):
        steps = exchange(connection, request)
        event = next(steps)
        if b"max_wait_ms" in request:
            requests.append(request)
        yield event
        return (yield from steps)

    monkeypatch.setattr(Connection, "exchange", record)
    return requests


async def until(condition):
    await asyncio.to_thread(wait_until, condition)


async def background_tasks():
    await asyncio.wait_for(asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()})), PATIENCE / 4)


@pytest.mark.parametrize("is_sent", [False, True], ids=["before it is sent", "at the node"])
def test_a_cancelled_wait_ends_and_costs_nothing(port, waits, is_sent, caplog):
    client = AsyncClient(f"http://127.0.0.1:{port}", timeout=PATIENCE)

    async def scenario():
        async with client.permit(USER):
            calls = [asyncio.create_task(client.open_permit(USER, max_wait=3000)) for _ in range(8)]
            await (until(lambda: len(waits) == 8) if is_sent else asyncio.sleep(0))
            for call in calls:
                call.cancel()
            await asyncio.wait(calls)
            await background_tasks()
        # This call would be behind any that the node still holds.
        async with client.permit(USER, max_wait=PATIENCE):
            pass

    asyncio.run(scenario())
    assert used(port) == {"quota": 2, "running": 0}
    assert not caplog.text


def test_trio_ends_a_cancelled_wait(port, waits):
    client = AsyncClient(f"http://127.0.0.1:{port}", timeout=PATIENCE)

    async def scenario():
        async with client.permit(USER), trio.open_nursery() as nursery:
            nursery.start_soon(lambda: client.open_permit(USER, max_wait=3000))
            await trio.to_thread.run_sync(wait_until, lambda: waits)
            nursery.cancel_scope.cancel()
        async with client.permit(USER, max_wait=PATIENCE):
            pass
        await trio.to_thread.run_sync(wait_until, lambda: used(port) == {"quota": 2, "running": 0})

    trio.run(scenario)


@pytest.mark.parametrize("max_wait", [None, 3000])
def test_a_grant_that_crosses_the_cancellation_is_returned(port, max_wait, caplog):
    async def scenario(relay):
        client = AsyncClient(relay.url, timeout=PATIENCE)
        call = asyncio.create_task(client.open_permit(USER, max_wait=max_wait))
        await until(lambda: used(port) == {"quota": 1, "running": 1})
        call.cancel()
        await asyncio.wait([call])
        relay.released.set()
        await background_tasks()

    with relay_to(port) as relay:
        relay.faults = ["hold"]
        asyncio.run(scenario(relay))
    assert used(port) == {"quota": 0, "running": 0}
    assert not caplog.text


def test_a_cancelled_permit_without_other_charges_logs_nothing(port, caplog):
    client = AsyncClient(f"http://127.0.0.1:{port}", timeout=PATIENCE)

    async def scenario():
        call = asyncio.create_task(client.open_permit(USER, limit=ONE_PERMIT))
        await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait([call])
        await background_tasks()
        assert await (await client.open_permit(USER, limit=ONE_PERMIT)).aclose()

    asyncio.run(scenario())
    assert not caplog.text


@pytest.mark.parametrize("is_new", [False, True], ids=["held by the node", "from a new client"])
def test_a_wait_moves_from_a_stalled_node_and_counts_once(tmp_path, new_client, waits, is_new):
    """The nodes are not peers, so each one's counters show what it has charged."""
    ports = [free_port(), free_port()]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    (tmp_path / "second").mkdir()
    with (
        ThreadPoolExecutor(1) as pool,
        single_node(tmp_path, ports[0], policies=POLICIES) as first,
        single_node(tmp_path / "second", ports[1], policies=POLICIES),
    ):
        client, direct = new_client(urls, timeout=2), Client(urls[0], timeout=PATIENCE)

        def work():
            with client.permit(USER, max_wait=3000):
                return used(ports[1])

        with direct.permit(USER):
            if is_new:
                first.send_signal(signal.SIGSTOP)
            else:
                client.check(USER, peek=True)
            call = pool.submit(work)
            wait_until(lambda: waits)
            first.send_signal(signal.SIGSTOP)
            try:
                assert call.result(PATIENCE / 4) == {"quota": 1, "running": 1}
            finally:
                first.send_signal(signal.SIGCONT)
        # Just after a stall, the node may use its fallback, whose charges reach its counters a little later.
        wait_until(lambda: direct.check(USER, peek=True).limits[0]["decided_by"] == "owner")
        with direct.permit(USER, max_wait=PATIENCE):
            pass
        assert [used(port) for port in ports] == [{"quota": 2, "running": 0}, {"quota": 1, "running": 0}]


@pytest.mark.parametrize("cause", ["no other node is up", "the node cannot withdraw"])
def test_a_wait_that_cannot_move_stays_at_its_node(port, cause, monkeypatch):
    """Ending the wait would admit the call unchecked. The test drives the operation, on a clock of its own."""
    with relay_to(port) as relay:
        relay.withdraws = cause == "no other node is up"
        client = Client([relay.url, f"http://127.0.0.1:{port}"], timeout=PATIENCE)
        client.check(USER, peek=True)
        relay.faults = ["hold"]
        call = client._calls.decide(b"/v1/check", b'{"attributes":{"user":"u"}}', 3000)
        while not isinstance(next(call)[0], Connection):
            pass
        first, second = client._calls.transport.nodes
        first.is_down, second.is_down = True, relay.withdraws
        for step in range(2, 10):
            monkeypatch.setattr(_node, "monotonic", lambda step=step: time.monotonic() + step * PATIENCE)
            next(call)
        relay.released.set()
        assert run(call).id
    assert used(port)["quota"] == 1
