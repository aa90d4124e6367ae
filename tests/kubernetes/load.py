"""Steady load that keeps taking new keys to their limit and retrying the exhausted ones."""

import itertools
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Self

from release import LIMIT, Failure, NoResponse, NotSent, Pod, Release, report, until

WORKERS = 4
CHECKS_PER_SECOND = 40
# Each worker fills this many keys at a time, so a key takes about 7 s to reach its limit.
OPEN_KEYS = 8
FRESH_KEYS = 40


@dataclass
class Key:
    """The responses for one key. Its checks are sent one at a time."""

    name: str
    admitted: int = 0
    admitted_degraded: int = 0
    refused: int = 0
    degraded: int = 0
    # Requests without a response. The cluster may or may not have counted each.
    unknown: int = 0
    # The most admissions that the key was certainly still owed when it was refused.
    short: int = 0
    readmitted: int = 0

    @property
    def excess(self) -> int:
        return max(0, self.admitted - LIMIT)

    @property
    def unmarked_excess(self) -> int:
        return max(0, self.admitted - self.admitted_degraded - LIMIT)


class Load:
    """Sends checks to random pods while its `with` block runs. The release's `checks.log` lists them."""

    def __init__(self, release: Release, prefix: str = "key", targets: Callable[[], list[Pod]] | None = None) -> None:
        self.release, self.prefix, self.targets = release, prefix, targets or release.ready
        self.keys: list[Key] = []
        self._stop = threading.Event()
        self._pool = ThreadPoolExecutor(WORKERS)

    def __enter__(self) -> Self:
        self._workers = [self._pool.submit(self._work, f"{self.prefix}-{number}") for number in range(WORKERS)]
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._pool.shutdown()
        for worker in self._workers:
            worker.result()

    def total(self, field: str) -> int:
        return sum(getattr(key, field) for key in self.keys)

    def responses(self) -> int:
        return self.total("admitted") + self.total("refused")

    def await_exhausted(self, count: int) -> None:
        """Waits until this many more keys have reached their limit."""

        def exhausted() -> int:
            return sum(key.refused > 0 for key in self.keys)

        goal = exhausted() + count
        until(lambda: None if exhausted() >= goal else f"only {exhausted()} of {goal} keys are exhausted", interval=0.25)

    def exhaust(self, keys: list[Key]) -> None:
        """Checks each key until it is refused, which reveals any count that the cluster has lost."""
        for key in keys:
            refused = key.refused
            for _ in range(4 * LIMIT):
                self._send(key)
                if key.refused > refused:
                    break
            else:
                raise Failure(f"{key.name} was not refused in {4 * LIMIT} checks")

    def await_exact(self) -> None:
        """Waits until a round of fresh keys has no marked response, and requires their counts to be exact."""
        names = (f"{self.prefix}-fresh-{number}" for number in itertools.count())

        def marked_key() -> str | None:
            for key in map(Key, itertools.islice(names, FRESH_KEYS)):
                self.exhaust([key])
                if key.degraded or key.unknown:
                    return f"a fresh key is still marked: {key}"
                if key.admitted != LIMIT:
                    raise Failure(f"a fresh key has a wrong count: {key}")
            return None

        until(marked_key)

    def summary(self) -> str:
        return (
            f"admitted {self.total('admitted')}, limit {LIMIT * len(self.keys)}, over {self.total('excess')} "
            f"({self.total('unmarked_excess')} unmarked), short {self.total('short')}; "
            f"{self.total('degraded')} of {self.responses()} responses degraded, {self.total('unknown')} lost"
        )

    def _work(self, prefix: str) -> None:
        chance = random.Random(prefix)
        filling: list[Key] = []
        exhausted: list[Key] = []
        while not self._stop.wait(WORKERS / CHECKS_PER_SECOND):
            if exhausted and chance.random() < 1 / 3:
                self._send(chance.choice(exhausted))
                continue
            while len(filling) < OPEN_KEYS:
                filling.append(Key(f"{prefix}-{len(filling) + len(exhausted)}"))
                self.keys.append(filling[-1])
            key = chance.choice(filling)
            self._send(key)
            if key.refused:
                filling.remove(key)
                exhausted.append(key)

    def _send(self, key: Key) -> None:
        pods = self.targets()
        if not pods:
            return
        pod = random.choice(pods)
        try:
            decision = self.release.check(pod, key.name)
        except NotSent:
            return
        except NoResponse as error:
            key.unknown += 1
            self._log(f"{key.name} {error}")
            return
        key.degraded += decision["degraded"]
        if decision["allowed"]:
            key.admitted += 1
            key.admitted_degraded += decision["degraded"]
            key.readmitted += key.refused > 0
        else:
            key.refused += 1
            key.short = max(key.short, LIMIT - key.admitted - key.unknown)
        fields = " ".join(f"{name}={decision[name]}" for name in ("allowed", "used", "decided_by", "node", "degraded"))
        self._log(f"{key.name} via={pod.name} {fields}{' OVER' if decision['allowed'] and key.excess else ''}")

    def _log(self, line: str) -> None:
        with (self.release.logs / "checks.log").open("a") as log:
            log.write(f"{datetime.now(UTC):%H:%M:%S.%f} {line}\n")


def under_load(release: Release, pods: int, change: Callable[[Load], None]) -> Load:
    """Sends checks before, during and after a change, and then exhausts their keys."""
    release.await_one_cluster(pods)
    with Load(release) as load:
        load.await_exhausted(10)
        change(load)
        release.await_one_cluster(pods)
        load.await_exhausted(10)
    load.exhaust(load.keys)
    report(load.summary())
    load.await_exact()
    return load


def lost_counts(release: Release, load: Load) -> Iterator[str]:
    """The cluster must have counted every admission, also a marked one."""
    for key in load.keys:
        used = release.get(release.ready()[0], f"/v1/keys?limit=per-user&attr.user={key.name}")["used"]
        if used < key.admitted or key.unmarked_excess or key.short:
            yield f"the cluster counts {used} for {key}"
