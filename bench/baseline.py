#!/usr/bin/env python3
"""Compares the CPU time per check with that of an earlier binary, on one node and on three.

Both clusters share a CPU and are loaded at the same time, so that changes in the machine's speed affect both. Each
round starts new processes, because a process keeps a bias of a few percent for its whole life. Requires Linux.
"""

import argparse
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import servers

POLICIES = '[[limit]]\nname = "quota"\nkey = ["ip"]\nlimit = 1000000\nwindow = "1d"\n'


def measure(options: argparse.Namespace, binaries: list[str], nodes: int, protocol: str) -> list[float]:
    """The nanoseconds per check of each binary, after a second of warm-up."""
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clusters = [stack.enter_context(servers.dev(it, f"--nodes={nodes}", options.policies)) for it in binaries]
        for seconds in (1, options.seconds):
            runs = [pool.submit(servers.nanos_per_check, options.binary, it, protocol, seconds) for it in clusters]
            nanos = [run.result() for run in runs]
        return nanos


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("baseline", help="path of the earlier binary")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=int, default=3, help="length of each run")
    options = parser.parse_args()
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as policies:
        policies.write(POLICIES)
        policies.flush()
        options.policies = f"--policies={policies.name}"
        for nodes, protocol in ((1, "HTTP"), (1, "QUIC"), (3, "HTTP"), (3, "QUIC")):
            # The binaries take turns to start first.
            orders = [1 if number % 2 else -1 for number in range(options.rounds)]
            binaries = [options.baseline, options.binary]
            rounds = [measure(options, binaries[::order], nodes, protocol)[::order] for order in orders]
            ratios = [after / before for before, after in rounds]
            print(
                f"{nodes} node(s), {protocol}: {statistics.median(ratios):.2f} times the baseline of "
                f"{statistics.median(before for before, _ in rounds):.0f} ns "
                f"(rounds {min(ratios):.2f} to {max(ratios):.2f})"
            )


if __name__ == "__main__":
    main()
