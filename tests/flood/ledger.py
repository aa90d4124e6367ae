"""Clients within their limit, whose responses are compared with what the cluster counted and billed."""

import threading
from collections import Counter

from load import expect
from nodes import LIMIT

REQUESTS_PER_CLIENT = 20


class Ledger:
    def __init__(self, trial, avoided_owner=None):
        """The counters of the clients are not on `avoided_owner`, which may therefore lose its own."""
        self.trial = trial
        self.avoided_owner = avoided_owner
        self.clients = []
        self.sent = 0
        self.statuses = Counter()
        self.lock = threading.Lock()

    def prepare(self, requests):
        """Chooses the clients for this many requests."""
        while len(self.clients) * REQUESTS_PER_CLIENT < requests:
            client = self.trial.site.client("/other")
            if not (self.avoided_owner and self.avoided_owner.owns(client.address)):
                self.clients.append(client)
        return self

    def send(self):
        with self.lock:
            self.prepare(self.sent + 1)
            client = self.clients[self.sent // REQUESTS_PER_CLIENT]
            self.sent += 1
        status = client.send()
        with self.lock:
            self.statuses[status] += 1
        return status

    def audit(self, is_billed=True):
        """Returns how many requests were counted, which it finds by using up the rest of each limit."""
        self.trial.nodes.wait_until_settled()
        remaining = 0
        for client in self.clients:
            statuses = Counter(client.send() for _ in range(LIMIT + 1))
            assert statuses[429] and statuses[200] + statuses[429] > LIMIT, f"the audit got {dict(statuses)}"
            remaining += statuses[200]
        if is_billed and self.trial.site.integration.is_billed:
            addresses = [client.address for client in self.clients]
            expect(
                lambda: f"each client is billed {LIMIT}, not {self.trial.nodes.billed(addresses)}, after "
                f"{dict(self.statuses)} and {remaining} more admissions",
                lambda: set(self.trial.nodes.billed(addresses)) == {LIMIT},
                15,
            )
        return LIMIT * len(self.clients) - remaining
