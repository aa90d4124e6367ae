"""The cases in which a node stalls or an end user disconnects (guarantee P14)."""

import json
import random
import signal
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from ledger import Ledger
from load import expect
from nodes import Node
from verdicts import in_time

RATE = 20
"""Requests a second, from an exhausted client and again from the ledger's."""
MAX_SECONDS = 10
"""The longest that a call may take."""


@dataclass
class Response:
    sent_at: float
    seconds: float
    status: int | None


class Traffic:
    """Steady requests, of which a slow one does not hold up the next."""

    def __init__(self, trial, seconds, avoided_owner=None):
        self.trial = trial
        self.exhausted = trial.exhausted_client()
        self.ledger = Ledger(trial, avoided_owner).prepare(RATE * (seconds + 2))
        self.handled = trial.site.handled()
        self.calls = []
        self.starting = threading.Lock()
        self.responses = []
        self.passed = 0

    @contextmanager
    def running(self):
        is_over = threading.Event()

        def start_requests():
            while not is_over.wait(1 / RATE):
                with self.starting:
                    self.calls += [pool.submit(self.timed, send) for send in (self.exhausted.send, self.ledger.send)]

        with ThreadPoolExecutor(2 * RATE * MAX_SECONDS) as pool:
            starter = pool.submit(start_requests)
            try:
                self.advance(RATE)
                yield
            finally:
                is_over.set()
                starter.result()
        self.responses = [call.result() for call in self.calls]
        self.passed = self.trial.site.handled() - self.handled

    def advance(self, requests: int) -> None:
        goal = len(self.calls) + requests
        expect(f"{requests} more requests start", lambda: len(self.calls) >= goal)

    def drain(self, then: Callable[[], object] = lambda: None) -> None:
        """Starts no request until all earlier ones have ended, and `then` has run."""
        with self.starting:
            wait(self.calls)
            then()

    @contextmanager
    def pausing(self, node: Node) -> Iterator[None]:
        """Pauses the node between checks. One that it had just decided could count twice, which P14 allows."""
        with ExitStack() as stall:
            self.drain(then=lambda: stall.enter_context(node.paused()))
            yield

    @staticmethod
    def timed(send):
        start = time.monotonic()
        status = send()
        return Response(start, time.monotonic() - start, status)

    def statuses(self, since=0):
        return dict(Counter(response.status for response in self.responses if response.sent_at > since))

    def slowest(self):
        return max(response.seconds for response in self.responses)

    def figures(self):
        return f"{self.statuses()}, {self.passed} passed the limit, slowest {self.slowest():.2f} s"

    def require_speed(self, seconds: float) -> None:
        """Every request ended within this time."""
        in_time(self.slowest() < seconds, self.figures())

    def assert_exact(self, is_billed=True):
        """Every request was decided, and counted once."""
        assert set(self.statuses()) == {200, 429} and not self.passed, self.figures()
        admitted, counted = self.ledger.statuses[200], self.ledger.audit(is_billed)
        assert counted == admitted, f"{admitted} were admitted and {counted} counted; {self.figures()}"

    def assert_exact_or_reported(self):
        """Every request that reached the handler was counted once, or else reported as unchecked."""
        site = self.trial.site
        wait_until_limited(site, self.exhausted)
        uncounted = self.ledger.statuses[200] - self.ledger.audit()
        assert uncounted >= 0, f"{-uncounted} too many were counted; {self.figures()}"
        unchecked = uncounted + site.handled() - self.handled
        expect(
            lambda: f"{unchecked} are reported as unchecked, not {site.unchecked()}; {self.figures()}",
            lambda: self.exhausted.send() == 429 and site.unchecked() == unchecked,
            15,
        )
        return unchecked


def wait_until_limited(site, exhausted):
    def is_limited():
        handled = site.handled()
        # Behind a flood each request takes seconds, so a failed attempt must end early.
        return all(exhausted.send() == 429 and site.handled() == handled for _ in range(5))

    expect("limits resume", is_limited, 15)


@contextmanager
def killed_with_calls(traffic, node):
    """A pause comes first, so that calls are waiting and none has been decided."""
    with traffic.pausing(node):
        time.sleep(0.2)
        with node.stopped():
            yield


def another_node_decides(trial, fault):
    """The pooled connections lead to the node with the fault, and new ones to any of two."""
    site, node = trial.site, trial.node
    is_killed = fault is killed_with_calls
    traffic = Traffic(trial, 6, node if is_killed else None)
    with traffic.running():
        if site.balancer:
            site.balancer.ports.append(trial.nodes.members[2].port)
        with fault(traffic, node) if fault else site.balancer.dropping(node):
            time.sleep(3)
    traffic.require_speed(2)
    # A crash loses the usage of the node's last second.
    traffic.assert_exact(is_billed=not is_killed)
    return traffic.figures()


def repeats_reach_the_stalled_node(trial):
    """An HTTP balancer without health checks sends some checks to a stalled node twice. Those pass unchecked."""
    traffic = Traffic(trial, 6)
    with traffic.running(), traffic.pausing(trial.node):
        time.sleep(3)
    traffic.require_speed(2)
    assert set(traffic.statuses()) == {200, 429}, traffic.figures()
    assert traffic.passed < 3 * RATE / 2, traffic.figures()
    return f"{traffic.figures()}, {traffic.assert_exact_or_reported()} unchecked"


def no_admission_crosses_a_close(trial):
    """The node resumes while the client is giving up on its checks, and its responses are slow to arrive."""
    balancer = trial.site.balancer
    traffic = Traffic(trial, 5)
    with traffic.running():
        with traffic.pausing(trial.node):
            time.sleep(0.7)
            balancer.response_delay = 0.2
        time.sleep(1)
        balancer.response_delay = 0
    traffic.assert_exact()
    return traffic.figures()


def nothing_is_repeated(trial):
    """The first node decides its checks when it resumes, because its balancer hides that their callers have gone."""
    traffic = Traffic(trial, 6)
    with traffic.running():
        with traffic.pausing(trial.node):
            time.sleep(3)
        time.sleep(2)
    traffic.require_speed(2)
    admitted, counted = traffic.ledger.statuses[200], traffic.ledger.audit()
    assert counted == admitted, f"{admitted} were admitted and {counted} counted; {traffic.figures()}"
    expect("the admissions without a decision are reported", lambda: trial.site.unchecked() >= traffic.passed)
    return traffic.figures()


def only_node_stalls(trial, is_removed=False):
    """The stall lasts until the integration has given up on its checks, and perhaps until the cluster has too."""
    traffic = Traffic(trial, 3)
    with traffic.running():
        with traffic.pausing(trial.node):
            traffic.advance(2 * RATE)
            if is_removed:
                expect("the node is removed", lambda: not trial.nodes.members[2].lists(trial.node))
            # A response that crosses its check's timeout is lost, which P14 allows. So only new checks may wait.
            traffic.drain()
            traffic.advance(4)
        # A node that was removed is not ready until it has rejoined, which takes as long as the host needs.
        expect("the node is a member", lambda: trial.nodes.members[2].lists(trial.node))
        resumed_at = time.monotonic()
        traffic.advance(4 * RATE)
    traffic.require_speed(trial.site.integration.hang_seconds)
    if trial.site.conditions.mode == "reserve":
        # The client needs one probe to find that the node is back.
        statuses = set(traffic.statuses(resumed_at + 0.25))
        in_time(503 not in statuses, f"the client was slow to return; {traffic.figures()}")
        assert statuses - {503} == {200, 429}, traffic.figures()
        assert 503 in traffic.statuses() and not traffic.passed, traffic.figures()
    else:
        assert set(traffic.statuses()) == {200, 429}, traffic.figures()
    return f"{traffic.figures()}, {traffic.assert_exact_or_reported()} unchecked"


@contextmanager
def starved(node):
    """The node runs for 20 of every 400 ms."""
    is_over = threading.Event()

    def throttle():
        while not is_over.wait(0.02):
            node.send_signal(signal.SIGSTOP)
            is_over.wait(0.38)
            node.send_signal(signal.SIGCONT)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(throttle)
        try:
            yield
        finally:
            is_over.set()


def starved_node_decides(trial):
    traffic = Traffic(trial, 11, trial.node)
    with traffic.running(), starved(trial.node):
        time.sleep(10)
    traffic.require_speed(2)
    traffic.assert_exact()
    return traffic.figures()


def useless_server_is_left(trial, withdraws):
    """The first URL begins to answer only probes. Unless it `withdraws`, the checks that wait there pass unchecked."""
    traffic = Traffic(trial, 11)
    with traffic.running():
        trial.site.balancer.answer_only_probes(withdraws)
        time.sleep(10)
    traffic.require_speed(2)
    assert set(traffic.statuses()) == {200, 429}, traffic.figures()
    if withdraws:
        traffic.assert_exact()
        return traffic.figures()
    # Checks wait there for one timeout, and the server then rests for two.
    assert traffic.passed < 10 * RATE / 2, traffic.figures()
    trial.site.balancer.probe_response = None
    return f"{traffic.figures()}, {traffic.assert_exact_or_reported()} unchecked"


def workers_keep_waiting(trial):
    """Twenty workers wait for the end of a pause while their node is killed."""
    ledger = Ledger(trial, trial.node).prepare(20)
    [worker] = ledger.clients
    assert ledger.send() == 200
    ledger.sent = 0
    end = time.monotonic() + 6
    trial.nodes.members[2].post("/v1/pause", {"policy": "default", "attributes": {"ip": worker.address}, "for_ms": 6000})
    with ThreadPoolExecutor(20) as pool:
        calls = [pool.submit(Traffic.timed, ledger.send) for _ in range(20)]
        time.sleep(1.5)
        with trial.node.stopped():
            responses = [call.result() for call in calls]
    early = sum(response.sent_at + response.seconds < end for response in responses)
    figures = f"{early} proceeded early; {dict(ledger.statuses)}"
    assert not early and ledger.statuses == {200: 21} and ledger.audit(is_billed=False) == 21, figures
    return figures


def disconnect(client, number, draw):
    """Sends a request, and within 2 ms ends the connection in one of three ways. An end user can add the header too."""
    header = b"\r\nTollgate-Withdraw: on-close\r\n\r\n" if number % 2 else b"\r\n\r\n"
    with socket.create_connection(("127.0.0.1", client.port), source_address=(client.address, 0)) as connection:
        connection.sendall(client.request.replace(b"\r\n\r\n", header))
        time.sleep(draw.choice([0, draw.random() / 500]))
        if number % 3 == 0:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif number % 3 == 1:
            connection.shutdown(socket.SHUT_WR)
            time.sleep(0.01)


def disconnects_pass_nothing(trial):
    traffic, draw = Traffic(trial, 3), random.Random(1)
    with traffic.running(), ThreadPoolExecutor(8) as pool:
        for _ in range(10):
            list(pool.map(lambda number: disconnect(traffic.exhausted, number, draw), range(300)))
            # These senders wait for nothing, so let the application empty its listen queue. A full queue would delay
            # a connection below by a second, and turn the node's short stall into an outage.
            assert traffic.exhausted.send() == 429
        # While the node is stalled, every such check is still undecided when its end user goes.
        for _ in range(3):
            with trial.node.paused():
                list(pool.map(lambda number: disconnect(traffic.exhausted, number, draw), range(8)))
            time.sleep(0.3)
    traffic.require_speed(MAX_SECONDS)
    traffic.assert_exact()
    assert trial.site.handled() == traffic.handled, "a request reached the handler after its end user had gone"
    return traffic.figures()


def survey(trial):
    """Returns the figures of a stall as JSON, for releases.py to compare."""
    balancer = trial.site.balancer
    traffic = Traffic(trial, 6)
    balancer.checks = 0
    with traffic.running():
        with trial.node.paused():
            time.sleep(3)
        time.sleep(1)
    figures = {"repeats": max(balancer.checks - len(traffic.responses), 0), "slowest": round(traffic.slowest(), 2)}
    errors = sum(response.status not in (200, 429) for response in traffic.responses)
    return json.dumps({**figures, "errors": errors, "passed": traffic.passed})
