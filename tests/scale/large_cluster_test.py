"""Clusters of a hundred nodes and more, and a central tier with 2,000 clients: `.ci/long scale`.

TOLLGATE_BINARY names an optimised binary, and TOLLGATE_PREVIOUS the last release. FLEET_NODES replaces the sizes.
The nodes have default timeouts, so a slow host causes marked responses, which may exceed a limit.
"""

import itertools
import os
import random
import resource
import signal
import subprocess
import sys
import threading
import time
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from harness.fleet import LIMIT, PORT, SEEDS, empty_fleet
from harness.servers import is_ready, pinned, wait_until
from tollgate_ratelimit import Client

BINARY = os.environ["TOLLGATE_BINARY"]


def size(default):
    return int(os.environ.get("FLEET_NODES", default))


@contextmanager
def repeating(action, per_second):
    stop = threading.Event()

    def repeat():
        due = time.monotonic()
        while not stop.wait(due - time.monotonic()):
            action()
            due = max(due + 1 / per_second, time.monotonic())

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
            result.result()


class Tally:
    """Checks keys through random nodes, and counts the admissions."""

    def __init__(self, prefix, keys=300):
        self.keys = [f"{prefix}-{number}" for number in range(keys)]
        self.admitted, self.unmarked, self.failovers = Counter(), Counter(), Counter()
        self.random = random.Random(1)

    def check(self, members, key=None):
        key = key or self.random.choice(self.keys)
        decision = self.random.choice(list(members)).check(key)
        self.admitted[key] += decision["allowed"]
        [limit] = decision["limits"]
        self.unmarked[key] += decision["allowed"] and not limit["degraded"]
        self.failovers[key] += limit["degraded"] or limit["decided_by"] == "standby"
        return decision["allowed"]

    def charge_each(self, fleet):
        for key in self.keys:
            self.check(fleet.members.values(), key)

    def exhaust(self, fleet):
        """Exhausts every key, which reveals any count that was lost or doubled. A failover can count a check twice."""
        for key in self.keys:
            while self.admitted[key] <= 2 * LIMIT and self.check(fleet.members.values(), key):
                pass
            admitted, unmarked, failovers = self.admitted[key], self.unmarked[key], self.failovers[key]
            assert unmarked <= LIMIT <= admitted + failovers, f"{key}: {admitted=}, {unmarked=}, {failovers=}"

    def assert_exact(self, fleet):
        """A round of fresh keys must then be exact without a mark, so that marking every response cannot pass."""
        self.exhaust(fleet)
        rounds = (Tally(f"{self.keys[0]}-fresh-{number}", keys=50) for number in itertools.count())

        def is_unmarked():
            fresh = next(rounds)
            fresh.exhaust(fleet)
            return not fresh.failovers.total()

        wait_until(is_unmarked)


class Start(unittest.TestCase):
    def test_nodes_that_start_at_once_settle(self):
        nodes = size(120)
        for _ in range(int(os.environ.get("FLEET_STARTS", "3"))):
            with empty_fleet(BINARY) as fleet:
                begun = time.monotonic()
                fleet.start(range(nodes))
                fleet.settle()
                took, placements = time.monotonic() - begun, fleet.logged("a new placement") / nodes
                memory = max(member.peak_mib() for member in fleet.members.values())
                print(f"{nodes} nodes: settled after {took:.0f} s, {placements:.0f} placements each, {memory:.0f} MiB")
                Tally("start").assert_exact(fleet)
                self.assertEqual(fleet.removals(), 0)


class MixedReleases(unittest.TestCase):
    def test_half_of_the_nodes_run_the_previous_release(self):
        with empty_fleet(BINARY) as fleet:
            fleet.start(range(15), os.environ["TOLLGATE_PREVIOUS"])
            fleet.settle()
            tally = Tally("mixed")
            tally.charge_each(fleet)
            fleet.start(range(15, 30))
            fleet.settle()
            self.assertEqual(fleet.removals(), 0)
            for victim in (14, 15):
                wait_until(fleet.is_replicated)
                fleet.members.pop(victim).process.kill()
                fleet.settle()
            tally.assert_exact(fleet)


class Disturbance(unittest.TestCase):
    """The tests share one fleet, because its start takes longer than most of them."""

    @classmethod
    def setUpClass(cls):
        cls.fleet = cls.enterClassContext(empty_fleet(BINARY))
        cls.fleet.start(range(size(100)))
        print(f"{len(cls.fleet.members)} nodes: settled after {cls.fleet.settle():.0f} s")
        assert not cls.fleet.removals()

    def setUp(self):
        self.tally = Tally(self.id().rpartition(".")[2])
        self.tally.charge_each(self.fleet)
        self.removals = self.fleet.removals()

    def assert_recovers(self, fault):
        took = self.fleet.settle()
        removals = self.fleet.removals() - self.removals
        print(f"{fault}: settled after {took:.0f} s, {removals} removals, {self.tally.failovers.total()} failovers")
        self.tally.assert_exact(self.fleet)
        return removals

    def test_starvation(self):
        with ExitStack() as loops:
            for cpu in self.fleet.cpus * 40:
                command = pinned([cpu], "timeout", "70", "sh", "-c", "while :; do :; done")
                loops.callback(loops.enter_context(subprocess.Popen(command)).terminate)
            self.renice(19)
            loops.callback(self.renice, 0)
            cores = self.fleet.cores_used(60)
        self.assertGreater(self.fleet.logged("this process was paused"), 0)
        self.assertEqual(self.assert_recovers(f"60 s on {cores:.2f} cores"), 0)

    def renice(self, niceness):
        for member in self.fleet.members.values():
            for thread in os.listdir(f"/proc/{member.process.pid}/task"):
                os.setpriority(os.PRIO_PROCESS, int(thread), niceness)

    def test_a_quarter_pauses_and_returns(self):
        paused = list(self.fleet.members.values())[::4]
        for member in paused:
            member.process.send_signal(signal.SIGSTOP)
        self.fleet.cores_used(8)
        for member in paused:
            member.process.send_signal(signal.SIGCONT)
        self.assertEqual(self.assert_recovers("a quarter paused for 8 s"), 0)

    def test_a_quarter_is_replaced(self):
        fleet, nodes = self.fleet, len(self.fleet.members)
        old, new = range(SEEDS, SEEDS + nodes // 4), range(nodes, nodes + nodes // 4)
        entries = [member for number, member in fleet.members.items() if number not in old]
        with repeating(lambda: self.tally.check(entries), per_second=50):
            fleet.start(new)
            fleet.settle()
            fleet.stop(old)
            fleet.settle()
        self.assert_recovers("a quarter replaced")


class CentralTier(unittest.TestCase):
    def test_two_thousand_clients_through_rollouts_and_a_kill(self):
        resource.setrlimit(resource.RLIMIT_NOFILE, (8192, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        fleet = self.enterContext(empty_fleet(BINARY, settings="[persistence]\n"))
        fleet.start(range(3))
        fleet.settle()
        url = self.start_service(fleet)
        clients, is_replacing = [Client(url) for _ in range(2000)], False
        self.addCleanup(lambda: [client.close() for client in clients])
        unmarked, total = Counter(), Counter()

        def check():
            # Each key gets twice its limit, from as many clients, within 2,000 checks.
            number = total["checks"]
            key = f"{number // 2000}-{number % 50}"
            index = number % len(clients)
            if is_replacing:
                clients[index].close()
                clients[index] = Client(url)
            decision = clients[index].check({"user": key})
            unmarked[key] += decision.allowed and not decision.degraded
            total.update(checks=1, degraded=decision.degraded, overloaded=decision.reason == "overloaded")

        def peak_after(rounds):
            """Waits until every client has made this many checks."""
            goal = total["checks"] + rounds * len(clients)
            wait_until(lambda: total["checks"] > goal)
            return max(member.peak_mib() for member in fleet.members.values())

        with repeating(check, per_second=500):
            peak_after(1)
            is_replacing = True
            memory = [peak_after(4), peak_after(4)]
            is_replacing = False
            for number in range(3):
                fleet.stop([number])
                fleet.start([number])
                wait_until(fleet.has_one_placement)
                peak_after(1)
            self.assertEqual(max(unmarked.copy().values()), LIMIT)
            fleet.members[0].process.kill()
            fleet.stop([0])
            wait_until(fleet.has_one_placement)
            peak_after(2)
        print(f"central tier: {memory[0]:.0f} and then {memory[1]:.0f} MiB a node; {dict(total)}")
        self.assertLess(memory[1], memory[0] * 1.1)
        # A crash loses what was not yet replicated.
        self.assertLessEqual(max(unmarked.values()), LIMIT + max(1, LIMIT // 32))
        self.assertEqual(total["overloaded"], 0)

    def start_service(self, fleet):
        """HAProxy stands in for a Kubernetes Service: one address that spreads connections over the ready nodes."""
        address, config = f"{fleet.host(len(fleet.members))}:{PORT}", fleet.folder / "haproxy.cfg"
        servers = "".join(f"server n{it} {fleet.host(it)}:{PORT} check inter 200 fall 1\n" for it in fleet.members)
        config.write_text(
            f"global\nmaxconn 3000\nlisten tier\nbind {address}\nbalance roundrobin\noption httpchk GET /readyz\n"
            f"timeout connect 1s\ntimeout client 1m\ntimeout server 1m\n{servers}"
        )
        proxy = self.enterContext(subprocess.Popen(["haproxy", "-q", "-db", "-f", config]))
        self.addCleanup(proxy.terminate)
        wait_until(lambda: is_ready(f"http://{address}"))
        return f"http://{address}"


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    unittest.main()
