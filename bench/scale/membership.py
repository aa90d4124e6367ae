#!/usr/bin/env python3
"""Measures the CPU and memory of an idle node, and the CPU of one join on all nodes together."""

import argparse
from statistics import median

from harness import servers
from harness.fleet import empty_fleet

# Gossip, the handoff and the dropping of old replicas all end within this time of a join.
WINDOW_SECONDS = 14


def measure(binary: str, nodes: int, rounds: int) -> tuple[float, float]:
    """Returns the millicores of an idle node, and the CPU seconds of a join beyond those."""
    with empty_fleet(binary) as fleet:
        fleet.start(range(nodes))
        fleet.settle()
        fleet.cores_used(2 * WINDOW_SECONDS)
        idle, joins = [], []
        for joiner in range(nodes, nodes + rounds):
            cores = fleet.cores_used(WINDOW_SECONDS)
            idle.append(1000 * cores / joiner)
            fleet.start([joiner])
            joins.append((fleet.cores_used(WINDOW_SECONDS) - cores) * WINDOW_SECONDS)
        fleet.settle()
        peak = median(servers.peak_mib(member.process.pid) for member in fleet.members.values())
    print(f"{binary}: idle {[round(it, 2) for it in idle]} millicores; join {[round(it, 2) for it in joins]} s; {peak:.0f} MiB")
    return median(idle), median(joins)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("baseline", nargs="?")
    parser.add_argument("--nodes", type=int, default=80)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    idle, join = measure(arguments.binary, arguments.nodes, arguments.rounds)
    if arguments.baseline:
        baseline_idle, baseline_join = measure(arguments.baseline, arguments.nodes, arguments.rounds)
        print(f"relative to the baseline: idle {idle / baseline_idle:.2f}, join {join / baseline_join:.2f}")


if __name__ == "__main__":
    main()
