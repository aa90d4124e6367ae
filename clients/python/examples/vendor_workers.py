"""Workers that stay under a vendor's limit together, however many threads, processes and hosts run them.

Usage: python vendor_workers.py JOBS [VENDOR_URL]

The nodes need the policy `vendor` of policies.toml in this folder.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import urlopen

from tollgate_ratelimit import Client, retry_after

# Exceeding a vendor's limit is worse than a late job, so the workers stop during an outage.
tollgate = Client(os.environ.get("TOLLGATE_URL", "http://127.0.0.1:7600"), fail_closed=True)


def call_vendor(job: int) -> None:
    """Replace this with the vendor's call."""
    if len(sys.argv) > 2:
        urlopen(sys.argv[2], timeout=30).close()
    sys.stdout.write(f"{time.time():.3f} job {job}\n")


def work(job: int) -> None:
    while True:
        while not (decision := tollgate.check(policy="vendor", max_wait=30)).allowed:
            # An operator can lift a long pause early.
            time.sleep(min(decision.retry_after or 1, 5))
        try:
            return call_vendor(job)
        except HTTPError as error:
            if error.code != 429:
                raise
            seconds = retry_after(error.headers).seconds
            # This also holds the workers that already wait for their turn.
            if not tollgate.pause(policy="vendor", seconds=seconds):
                time.sleep(seconds)


if __name__ == "__main__":
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(int(sys.argv[1]))))
