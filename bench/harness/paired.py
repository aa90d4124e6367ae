"""The paired method: two servers share a CPU and are loaded at the same time, so the machine's speed affects both."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from statistics import median
from typing import NamedTuple, TypeVar

Server = TypeVar("Server")


class Result(NamedTuple):
    baseline_nanos: float
    ratios: list[float]

    @property
    def ratio(self) -> float:
        return median(self.ratios)

    def __str__(self) -> str:
        return f"{self.ratio:.2f} ({min(self.ratios):.2f} to {max(self.ratios):.2f})"


def compare(
    baseline: Callable[[], AbstractContextManager[Server]],
    measured: Callable[[], AbstractContextManager[Server]],
    nanos_per_check: Callable[[Server, int], float],
    runs: Sequence[int],
    rounds: int,
) -> Result:
    """`runs` are the seconds of each load in a round. Only the last counts; an earlier one is a warm-up.

    Each round starts new processes, because a process keeps a bias of a few percent for its whole life.
    """
    pairs = []
    for number in range(rounds):
        # The sides take turns to start first.
        order = 1 if number % 2 else -1
        with ExitStack() as stack, ThreadPoolExecutor() as pool:
            started = [stack.enter_context(side()) for side in (baseline, measured)[::order]]
            for seconds in runs:
                nanos = list(pool.map(nanos_per_check, started, (seconds, seconds)))
        pairs.append(nanos[::order])
    return Result(median(before for before, _ in pairs), [after / before for before, after in pairs])
