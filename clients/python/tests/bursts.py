"""For each line of input, takes every free descriptor, makes 100 checks at once, and prints their outcomes.

bursts.py RUNTIME URL
"""

import importlib
import json
import os
import resource
import select
import sys
from collections import Counter
from contextlib import suppress

RUNTIME, URL = sys.argv[1:]
if RUNTIME == "gevent":
    importlib.import_module("gevent.monkey").patch_all()
elif RUNTIME == "eventlet":
    importlib.import_module("eventlet").monkey_patch()


def bursts():
    """Yields a list for each burst's decisions."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    # Unlike reading, this lets other greenlets run.
    while select.select([sys.stdin], [], []) and sys.stdin.readline():
        with suppress(OSError):
            while True:
                os.dup(0)
        decisions = []
        yield decisions
        print(json.dumps(Counter(decision.reason or "admitted" for decision in decisions)), flush=True)


def with_threads():
    from concurrent.futures import ThreadPoolExecutor

    from tollgate_ratelimit import Client

    client = Client(URL, timeout=60)
    with ThreadPoolExecutor(100) as pool:
        for decisions in bursts():
            decisions += pool.map(client.check, [{"user": "u"}] * 100)


def with_tasks():
    import anyio

    from tollgate_ratelimit import AsyncClient

    client = AsyncClient(URL, timeout=60)

    async def check(decisions):
        decisions.append(await client.check({"user": "u"}))

    async def main():
        for decisions in bursts():
            async with anyio.create_task_group() as group:
                for _ in range(100):
                    group.start_soon(check, decisions)

    if RUNTIME == "uvloop":
        anyio.run(main, backend_options={"use_uvloop": True})
    else:
        anyio.run(main, backend=RUNTIME)


if RUNTIME in ("threads", "gevent", "eventlet"):
    with_threads()
else:
    with_tasks()
