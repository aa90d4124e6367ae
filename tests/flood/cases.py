"""What is done to each integration, and what must hold. A case returns its figures, or fails an assertion."""

import statistics
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from integrations import Conditions, Site
from load import expect, flooding
from nodes import LIMIT, Node, Nodes

SAMPLES = 20
"""Requests that a case spreads over a flood or an outage. Fewer than LIMIT."""
AT_ONCE = 1
"""Seconds, beyond the time that a request spends in the site's own queues."""
CROWD = 400
"""The connections and responses that prove a flood of a site that cannot hold all its connections."""


@dataclass
class Trial:
    site: Site
    node: Node
    nodes: Nodes
    seconds: float

    def exhausted_client(self):
        client = self.site.client("/flood")
        expect("the client is refused", lambda: client.send() == 429)
        expect("the handler counts admitted requests", lambda: self.site.handled() >= LIMIT)
        self.nodes.wait_until_settled()
        return client


def timed(client):
    start = time.monotonic()
    return client.send(), time.monotonic() - start


def spread(pool, seconds, function, *arguments):
    """Starts SAMPLES calls at even intervals, so that a slow one does not hold up the next."""
    calls = []
    for _ in range(SAMPLES):
        calls.append(pool.submit(function, *arguments))
        time.sleep(seconds / SAMPLES)
    return calls


def limit_holds(trial, connections=2000, has_room=True):
    """`has_room` says that the site can hold all connections."""
    site = trial.site
    client = trial.exhausted_client()
    handled = site.handled()
    degraded = trial.node.degraded_admissions()
    with ThreadPoolExecutor(SAMPLES) as pool, flooding(client, connections) as flood:
        calls = spread(pool, trial.seconds, site.client("/other").send)
        needed = connections if has_room else CROWD
        expect(f"{needed} connections open", lambda: len(flood.connected) >= needed)
        expect(f"the flood gets {needed} responses", lambda: flood.statuses.copy().total() >= needed)
    other = Counter(call.result() for call in calls)
    expect("the client is refused after the flood", lambda: client.send() == 429)
    leaked = site.handled() - handled
    figures = f"{leaked} reached the handler; flood {dict(flood.statuses)}, other client {dict(other)}"
    degraded = trial.node.degraded_admissions() - degraded
    assert not leaked and not flood.statuses[200], f"{figures}; the node made {degraded} degraded admissions"
    assert not other[429], f"the other client got 429; {figures}"
    if has_room:
        assert flood.statuses[429] > flood.statuses.total() / 2, f"the node decided too few requests; {figures}"
        assert other[200] > SAMPLES / 2, f"the other client was not served; {figures}"
    return figures


def fails_open(trial, fault, connections):
    site = trial.site
    client = trial.exhausted_client()
    with ThreadPoolExecutor(SAMPLES) as pool, flooding(client, connections) as flood:
        usual = max(timed(client)[1] for _ in range(3))
        bound = max(AT_ONCE + 2 * usual, site.integration.hang_seconds if fault is Node.paused else 0)
        with fault(trial.node):
            status, first = timed(client)
            assert status == 200 and first < bound, f"the first request got {status} after {first:.2f} s"
            statuses, delays = zip(*(call.result() for call in spread(pool, 1, timed, client)))
            assert set(statuses) == {200}, f"requests during the outage got {dict(Counter(statuses))}"
            # The last quartile leaves room for requests that serve as probes.
            later = statistics.quantiles(delays)[-1]
            assert later < 0.25 + 4 * usual, f"requests took {later:.2f} s in the outage, and {usual:.2f} s before"
            assert flood.statuses[200] or not connections, "the flood did not pass"
        returned = time.monotonic()

        def is_limited():
            handled = site.handled()
            return all(client.send() == 429 for _ in range(5)) and site.handled() == handled

        expect("limits resume", is_limited, 15)
        resumed = time.monotonic() - returned
    return (
        f"first request {first:.2f} s, then {later:.3f} s; limited after {resumed:.1f} s; flood {dict(flood.statuses)}"
    )


@dataclass
class Case:
    row: int
    run: Callable[[Trial], str]
    conditions: Conditions = field(default_factory=Conditions)


CASES = {
    **{str(count): Case(1, partial(limit_holds, connections=count)) for count in (64, 256, 2000)},
    "work": Case(2, limit_holds, Conditions(work_ms=2)),
    "descriptors": Case(2, partial(limit_holds, has_room=False), Conditions(descriptors=1024)),
    "worker-connections": Case(2, partial(limit_holds, has_room=False), Conditions(nginx_events="")),
    "kill": Case(3, partial(fails_open, fault=Node.stopped, connections=0)),
    "kill-flood": Case(3, partial(fails_open, fault=Node.stopped, connections=256)),
    "pause": Case(3, partial(fails_open, fault=Node.paused, connections=0)),
    "pause-flood": Case(3, partial(fails_open, fault=Node.paused, connections=256)),
}
