#!/usr/bin/env python3
"""Compares the time and CPU that two binaries take to form a cluster, when all its nodes start at once."""

import argparse
import time
from statistics import median

from harness.fleet import empty_fleet


def measure(binary: str, nodes: int) -> tuple[float, float]:
    """Returns the seconds until all nodes have one placement, and their CPU seconds until then."""
    with empty_fleet(binary) as fleet:
        begun = time.monotonic()
        fleet.start(range(nodes))
        fleet.settle()
        seconds, cpu_seconds = time.monotonic() - begun, fleet.cpu_seconds()
    print(f"{binary}: {seconds:.1f} s, and {cpu_seconds:.1f} s of CPU")
    return seconds, cpu_seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("baseline")
    parser.add_argument("--nodes", type=int, default=50)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    rounds = [
        (measure(arguments.binary, arguments.nodes), measure(arguments.baseline, arguments.nodes))
        for _ in range(arguments.rounds)
    ]
    for index, name in enumerate(["time", "CPU"]):
        ratios = [ours[index] / baseline[index] for ours, baseline in rounds]
        print(f"{name}, relative to the baseline: {median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})")


if __name__ == "__main__":
    main()
