#!/usr/bin/env python3
"""Measures the most checks a second on one node and on three.

All nodes share one CPU, and wrk loads the first node from another. Requires Linux and wrk.
"""

import argparse
from statistics import median

import compare


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs="+", help="paths of tollgate binaries, measured in turn")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3, help="length of a round, after its warm-up")
    options = parser.parse_args()
    for nodes in (1, 3):
        rates: dict[str, list[float]] = {binary: [] for binary in options.binaries}
        for binary in options.binaries * options.rounds:
            with compare.tollgate(binary, nodes) as server:
                server.saturate(2)
                rates[binary].append(server.saturate(options.seconds) / options.seconds)
        for binary, rounds in rates.items():
            spread = f"{min(rounds):,.0f} to {max(rounds):,.0f}"
            print(f"{nodes} node(s), {binary}: {median(rounds):,.0f} checks a second ({spread})")


if __name__ == "__main__":
    main()
