"""What is done to each integration, and what must hold. A case returns its figures, or fails an assertion."""

import statistics
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial

import stalls
from integrations import Conditions, Site
from ledger import Ledger
from load import expect, flooding
from nodes import LIMIT, Node, Nodes
from verdicts import in_time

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
    degraded = trial.node.metric("degraded_admissions_total")
    withdrawals = trial.node.withdrawals()
    ledger = Ledger(trial).prepare(SAMPLES)
    with ThreadPoolExecutor(SAMPLES) as pool, flooding(client, connections) as flood:
        calls = spread(pool, trial.seconds, ledger.send)
        needed = connections if has_room else CROWD
        expect(f"{needed} connections open", lambda: len(flood.connected) >= needed)
        expect(f"the flood gets {needed} responses", lambda: flood.statuses.copy().total() >= needed)
        # The end of the flood withdraws the checks in flight.
        withdrawals = trial.node.withdrawals() - withdrawals
    other = Counter(call.result() for call in calls)
    expect("the client is refused after the flood", lambda: client.send() == 429)
    leaked = site.handled() - handled
    figures = f"{leaked} reached the handler; flood {dict(flood.statuses)}, other client {dict(other)}"
    figures += f", {withdrawals} withdrawn"
    degraded = trial.node.metric("degraded_admissions_total") - degraded
    assert not leaked and not flood.statuses[200], f"{figures}; the node made {degraded} degraded admissions"
    assert not other[429], f"the other client got 429; {figures}"
    if has_room:
        assert flood.statuses[429] > flood.statuses.total() / 2, f"the node decided too few requests; {figures}"
        assert other[200] > SAMPLES / 2, f"the other client was not served; {figures}"
        assert not other[None], f"a request stalled; {figures}"
    assert withdrawals < flood.statuses.total() / 20, f"too many checks were repeated; {figures}"
    # A site that is short of descriptors can fail a request after its check.
    counted = ledger.audit()
    assert other[200] <= counted <= (other[200] if has_room else SAMPLES), f"{counted} were counted; {figures}"
    return figures


def fails_open(trial, fault, connections):
    site = trial.site
    client = trial.exhausted_client()
    ledger = Ledger(trial).prepare(1)
    with ThreadPoolExecutor(SAMPLES) as pool, flooding(client, connections) as flood:
        usual = max(timed(client)[1] for _ in range(3))
        is_silent = fault is Node.paused or not site.integration.notices_kill
        bound = max(AT_ONCE + 2 * usual, site.integration.hang_seconds if is_silent else 0)
        is_limited, handled = site.integration.counts_alone and connections, site.handled()
        expected = {200, 429} if is_limited else {200}
        with fault(trial.node):
            status, first = timed(client)
            assert status in expected, f"the first request got {status}"
            in_time(first < bound, f"the first request took {first:.2f} s")
            statuses, delays = zip(*(call.result() for call in spread(pool, 1, timed, client)))
            assert set(statuses) <= expected, f"requests during the outage got {dict(Counter(statuses))}"
            # The last quartile leaves room for requests that serve as probes.
            later = statistics.quantiles(delays)[-1]
            in_time(later < 0.25 + 4 * usual, f"requests took {later:.2f} s in the outage, and {usual:.2f} s before")
            if is_limited:
                expect(lambda: f"{LIMIT} pass, not {site.handled() - handled}", lambda: site.handled() - handled == LIMIT)
            assert ledger.send() == 200
            assert flood.statuses[200] or not connections, "the flood did not pass"
        returned = time.monotonic()
        stalls.wait_until_limited(site, client)
        resumed = time.monotonic() - returned
    assert not ledger.audit(), "a request was counted although it passed unchecked"
    return (
        f"{usual:.2f} s before, first request {first:.2f} s, then {later:.3f} s; limited after {resumed:.1f} s; flood {dict(flood.statuses)}"
    )


def queue_fails_open(trial, connections=2000):
    """The node dies while a request waits behind the checks of a flood."""
    client = trial.exhausted_client()
    with ThreadPoolExecutor(1) as pool, flooding(client, connections) as flood:
        expect(f"the flood gets {connections} responses", lambda: flood.statuses.copy().total() >= connections)
        usual = max(timed(client)[1] for _ in range(3))
        with trial.node.paused():
            call = pool.submit(client.send)
            # A proxy does not show when a check has reached its queue.
            assert not wait([call], timeout=min(usual, 1)).done, "the request did not wait for the node"
            with trial.node.stopped():
                killed = time.monotonic()
                status = call.result()
                delay = time.monotonic() - killed
        figures = f"{usual:.2f} s before; the waiting request got {status} {delay:.2f} s after the kill"
        assert status == 200, figures
        in_time(delay < AT_ONCE + 2 * usual, figures)
        stalls.wait_until_limited(trial.site, client)
    return figures


@dataclass
class Case:
    row: int
    run: Callable[[Trial], str]
    conditions: Conditions = field(default_factory=Conditions)

    @property
    def needs_cpu(self) -> bool:
        return self.row < 4 or self.run is stalls.disconnects_pass_nothing


BALANCED = Conditions(is_balanced=True)
TWO_NODES = Conditions(has_second_node=True)
BALANCED_AND_SECOND = Conditions(is_balanced=True, has_second_node=True)
CASES = {
    "2000": Case(1, limit_holds),
    "work": Case(2, limit_holds, Conditions(work_ms=2)),
    "descriptors": Case(2, partial(limit_holds, has_room=False), Conditions(descriptors=1024)),
    "worker-connections": Case(2, partial(limit_holds, has_room=False), Conditions(nginx_events="")),
    "kill": Case(3, partial(fails_open, fault=Node.stopped, connections=0)),
    "kill-flood": Case(3, partial(fails_open, fault=Node.stopped, connections=256)),
    "kill-queue": Case(3, queue_fails_open),
    "pause": Case(3, partial(fails_open, fault=Node.paused, connections=0)),
    "pause-flood": Case(3, partial(fails_open, fault=Node.paused, connections=256)),
    **{
        f"{mode}{length}stall": Case(
            4,
            partial(stalls.only_node_stalls, is_removed=bool(length)),
            Conditions(mode=mode[:-1], logs_unchecked=True),
        )
        for mode in ("", "reserve-")
        for length in ("", "long-")
    },
    "http-balancer": Case(4, stalls.only_node_stalls, Conditions(has_http_balancer=True, mode="reserve")),
    "http-balancer-pause": Case(
        4, stalls.repeats_reach_the_stalled_node, Conditions(has_http_balancer=True, is_round_robin=True)
    ),
    "hidden-close": Case(
        4, stalls.nothing_is_repeated, Conditions(has_http_balancer=True, passes_close=False, has_second_node=True)
    ),
    "crossing": Case(4, stalls.no_admission_crosses_a_close, BALANCED_AND_SECOND),
    "balanced-pause": Case(4, partial(stalls.another_node_decides, fault=stalls.Traffic.pausing), BALANCED),
    "balanced-drop": Case(4, partial(stalls.another_node_decides, fault=None), BALANCED),
    "balanced-kill": Case(4, partial(stalls.another_node_decides, fault=stalls.killed_with_calls), BALANCED),
    "failover": Case(4, partial(stalls.another_node_decides, fault=stalls.Traffic.pausing), TWO_NODES),
    "starved": Case(4, stalls.starved_node_decides, TWO_NODES),
    "probes-only": Case(4, partial(stalls.useless_server_is_left, withdraws=True), BALANCED_AND_SECOND),
    "probes-only-old": Case(4, partial(stalls.useless_server_is_left, withdraws=False), BALANCED_AND_SECOND),
    "waiting": Case(4, stalls.workers_keep_waiting, Conditions(has_second_node=True, mode="wait")),
    "disconnect": Case(4, stalls.disconnects_pass_nothing),
    "survey": Case(4, stalls.survey, BALANCED),
}
