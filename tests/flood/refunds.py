"""Fails every request through a rolling restart and a split, and checks the bill (needs root).

Behind one URL, the bill is exact or `usage` says that it may be too high. With three, it
is exact and passes. `tests/flood/run --refunds [INTEGRATION...]` starts this in a new network
namespace, because it changes the firewall.
"""

import itertools
import json
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from cluster import binary
from integrations import INTEGRATIONS, Conditions, start_site
from load import Client, Customers, expect
from nodes import Node, Nodes, start_nodes
from verdicts import exit_code, judge

PACKAGES = ("asgi", "wsgi", "express", "go", "axum")
POLICIES = """
[[limit]]
name = "quota"
key = ["ip"]
limit = 1000000
algorithm = "fixed-window"
window = "3660d"
meter = true
refund_statuses = ["5xx"]
"""
CUSTOMERS = 12
"""Enough that each node is likely to own a counter."""
SLOW_FAILURE = "X-Status: 500\r\nX-Delay-Ms: 300\r\n"
"""Each fault then begins between some checks and their refunds."""


@contextmanager
def cut_off(node: Node, peers: list[Node]) -> Iterator[None]:
    """Drops the packets between a node and its peers. Clients still reach every node."""
    for peer in peers:
        ports = [member.announcement["quic"].rpartition(":")[2] for member in (node, peer)]
        for source, target in itertools.permutations(ports):
            rule = f"iptables -A INPUT -p udp --sport {source} --dport {target} -j DROP"
            subprocess.run(rule.split(), check=True)
    try:
        expect("the cluster splits", lambda: not any(peer.lists(node) for peer in peers))
        yield
    finally:
        subprocess.run(["iptables", "-F", "INPUT"], check=True)


def disturb(nodes: Nodes, failures: Customers) -> None:
    failures.await_responses()
    for node in nodes.members:
        with node.stopped(signal.SIGTERM):
            failures.await_responses()
        nodes.wait_until_settled()
        failures.await_responses()
    with cut_off(nodes.plain, nodes.members[1:]):
        failures.await_responses()
    nodes.wait_until_settled()
    failures.await_responses()


def run(name: str, urls: int) -> str:
    """Each package has its own cluster, so that another's warning cannot cover for it."""
    folder = Path(tempfile.mkdtemp(prefix="tollgate-refunds-"))
    with start_nodes(folder, is_patient=False, is_metered=False, policies=POLICIES) as nodes:
        directory = nodes.plain.folder
        issue = [binary(), "certs", "issue", "--client=app", "--allow-adjust"]
        issue += [f"--authority={directory}", f"--out={directory}"]
        subprocess.run(issue, capture_output=True, check=True)
        conditions = Conditions(has_all_nodes=urls == 3, environment={"CLIENT_NAME": "app"})
        nodes.wait_until_settled()
        with start_site(INTEGRATIONS[name], conditions, nodes.plain, nodes, folder / name) as site:
            failures = Customers([Client(site.port, "/", SLOW_FAILURE) for _ in range(CUSTOMERS)])
            with failures.running():
                disturb(nodes, failures)
            # This check carries the last report, and shows that the bill is not simply empty.
            payer = site.client("/")
            assert payer.send() == 200
            for node in nodes.members:
                node.stop(signal.SIGTERM)
    command = [binary(), "usage", "--json", *directory.glob("n*/events.jsonl")]
    usage = subprocess.run(command, capture_output=True, text=True, check=False)
    report = json.loads(usage.stdout)
    units: Counter[str] = Counter()
    for row in report["rows"]:
        units[row["attributes"]["ip"]] += row["units"]
    billed = sum(abs(units[customer.address]) for customer in failures.clients)
    figures = f"{billed} of {len(failures.statuses)} billed, usage exits with {usage.returncode}"
    evidence = f"{figures}; {Counter(failures.statuses)}; {report['warnings']}; logs: {folder}"
    assert units[payer.address] == 1 and 500 in failures.statuses, evidence
    if urls == 3:
        assert (billed, usage.returncode) == (0, 0), evidence
    elif billed:
        # Unchecked requests also fail the report, but their warning says that usage is missing.
        assert usage.returncode == 1 and "may be too high" in str(report["warnings"]), evidence
    shutil.rmtree(folder)
    return figures


def main() -> int:
    addresses = subprocess.run(["ip", "-o", "address"], capture_output=True, check=True).stdout
    assert not addresses, "this is not a new network namespace; use tests/flood/run --refunds"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    verdicts = [
        judge(f"{name:10}{urls} of 3 URLs ", partial(run, name, urls))
        for name in sys.argv[1:] or PACKAGES
        for urls in (1, 3)
    ]
    return exit_code(verdicts)


if __name__ == "__main__":
    sys.exit(main())
