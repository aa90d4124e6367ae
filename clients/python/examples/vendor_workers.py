"""Workers that stay under a vendor's limit together, however many threads, processes and hosts run them.

Usage: python vendor_workers.py JOBS
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from tollgate_ratelimit import Client

# Exceeding a vendor's limit is worse than a late job, so the workers stop during an outage.
tollgate = Client(os.environ.get("TOLLGATE_URL", "http://127.0.0.1:7600"), fail_closed=True)


def call_vendor(job: int) -> None:
    """Replace this with the vendor's call."""
    sys.stdout.write(f"{time.time():.3f} job {job}\n")


def work(job: int) -> None:
    while not (decision := tollgate.check(policy="vendor", max_wait=30)).allowed:
        time.sleep(decision.retry_after or 1)
    call_vendor(job)


if __name__ == "__main__":
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(int(sys.argv[1]))))
