"""Reservations and permits that outlive a block, and a vendor's Retry-After."""

import asyncio
import gc
from contextlib import suppress

import pytest
from cluster import CASES, PATIENCE, wait_until

from tollgate_ratelimit import AsyncClient, Client, RateLimited, retry_after

STREAMS = {"name": "streams", "algorithm": "concurrency", "limit": 1, "ttl": "1h"}


@pytest.fixture
def client(cluster):
    with Client(cluster.urls, timeout=PATIENCE) as client:
        yield client


def used(client, user):
    return client.check({"user": user, "tokens": 1}, policy="tokens", peek=True).limits[0]["used"]


def is_free(client, user):
    with suppress(RateLimited), client.open_permit({"user": user}, limit=STREAMS):
        return True
    return False


@pytest.mark.parametrize("end", ["complete", "cut", "broken", "never started"])
def test_a_generator_ends_what_it_was_given(client, unique, end):
    def relay(reservation, permit):
        with reservation, permit:
            reservation.update({"tokens": 900})
            yield
            if end == "broken":
                raise ConnectionError

    reservation = client.open_reservation({"user": unique, "tokens": 550}, policy="tokens")
    reservation.update({"tokens": 80})
    stream = relay(reservation, client.open_permit({"user": unique}, limit=STREAMS))
    del reservation
    assert used(client, unique) == 550 and not is_free(client, unique)
    if end == "never started":
        stream.close()
        del stream
        gc.collect()
        wait_until(lambda: used(client, unique) == 80 and is_free(client, unique))
        return
    next(stream)
    with suppress(ConnectionError):
        stream.close() if end == "cut" else list(stream)
    assert used(client, unique) == 900 and is_free(client, unique)


def test_a_task_that_is_cancelled_again_and_again_settles_and_releases(cluster, client, unique):
    async def stream(started):
        tollgate = AsyncClient(cluster.urls, timeout=PATIENCE)
        permit = await tollgate.open_permit({"user": unique}, limit=STREAMS)
        async with permit, tollgate.reserve({"user": unique, "tokens": 550}, policy="tokens") as reservation:
            reservation.update({"tokens": 900})
            started.set()
            await asyncio.Event().wait()

    async def main():
        started = asyncio.Event()
        task = asyncio.create_task(stream(started))
        await started.wait()
        while task.cancel():  # noqa: ASYNC110
            await asyncio.sleep(0)
        await asyncio.to_thread(wait_until, lambda: used(client, unique) == 900 and is_free(client, unique))

    asyncio.run(main())


def test_a_settlement_or_a_refund_replaces_the_total(client, unique):
    with client.reserve({"user": unique, "tokens": 550}, policy="tokens") as reservation:
        reservation.update({"tokens": 900})
        assert reservation.refund()
        reservation.update({"tokens": 901})
    with client.reserve({"user": unique, "tokens": 550}, policy="tokens") as reservation:
        reservation.update({"tokens": 900})
        assert reservation.settle({"tokens": 7})
    assert not reservation.close() and used(client, unique) == 7


@pytest.mark.parametrize("case", CASES["retry_after"], ids=lambda case: str(case["headers"]))
def test_retry_after_is_read_in_every_form(case, caplog):
    assert retry_after(case["headers"]) == (case["ms"] / 1000, case["capped"])
    assert ("at most an hour" in caplog.text) == case["capped"]
