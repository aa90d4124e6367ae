#!/usr/bin/env python3
"""nginx's CPU time for an admitted request, with its recipe and with that of an earlier release.

Both nginx processes share a CPU, a node and a service, and are loaded at the same time. Each runs the front server and
the site. Requires nginx and wrk from `.ci/install --wrk`.
"""

import argparse
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from harness.paired import compare
from harness.servers import (
    CPUS,
    cpu_nanos,
    is_ready,
    load,
    metric,
    running,
    wait_until,
    with_quota,
)

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/flood"))
import recipes

LIMIT = recipes.edit(recipes.code_block("Common setup"), {"100": "1000000000"})
# The recipe of 0.11.0 checks `api`.
POLICIES = LIMIT + LIMIT.replace("[[limit]]", '[[limit]]\npolicy = "api"')
SCRIPTS = {"GET": "", "POST": 'wrk.method = "POST"; wrk.body = string.rep("a", 1000)'}


class Server(NamedTuple):
    pid: int
    port: int


@contextmanager
def serving(setup: recipes.Setup, own_port: int, ports: dict[int, int], cpu: int) -> Iterator[Server]:
    """Runs nginx with a free port in place of the manual's `own_port`."""
    with tempfile.TemporaryDirectory() as folder, recipes.reserved_port() as port, recipes.reserved_port() as private:
        command = setup.write(Path(folder), ports | {own_port: port, 7699: private})
        with running("taskset", "-c", str(cpu), "env", "-C", folder, *command) as nginx:
            wait_until(lambda: nginx.poll() is not None or is_ready(f"http://127.0.0.1:{port}"))
            if nginx.returncode is not None:
                raise SystemExit(f"nginx exited with {nginx.returncode}")
            yield Server(nginx.pid, port)


def nanos_per_request(command: list[str], served: list[int], proxy: Server, seconds: int) -> float:
    start = cpu_nanos(proxy.pid)
    report = load(*command, f"-d{seconds}", f"http://127.0.0.1:{proxy.port}/")
    nanos = cpu_nanos(proxy.pid) - start
    requests = re.search(r"([1-9]\d*) requests in", report)
    if not requests or "Non-2xx" in report or "Socket errors" in report:
        raise SystemExit(f"requests failed: {report}")
    served.append(int(requests[1]))
    return nanos / int(requests[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--earlier", type=Path, required=True, help="an earlier release's deploy/proxies")
    parser.add_argument("--methods", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=int, default=3, help="for each round")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print("| Request | Earlier recipe | Current recipe, relative |\n| --- | --- | --- |")
    with (
        with_quota(options.binary, 1, len(CPUS), POLICIES) as cluster,
        serving(recipes.counting_service(is_http2=False), 8080, {}, CPUS[-1]) as service,
        tempfile.NamedTemporaryFile(suffix=".lua") as script,
    ):
        node = cluster["nodes"][0]["http"]
        ports = {7600: int(node.rpartition(":")[2]), 8080: service.port}
        earlier, current = (
            partial(serving, recipes.nginx(folder), 8000, ports, CPUS[0]) for folder in (options.earlier, recipes.RECIPES)
        )
        served: list[int] = []
        for method in options.methods:
            Path(script.name).write_text(SCRIPTS[method])
            wrk = ["wrk", "-t1", f"-c{options.connections}", "--timeout=10s", f"--script={script.name}"]
            result = compare(earlier, current, partial(nanos_per_request, wrk, served), (1, options.seconds), options.rounds)
            if metric(node, 'tollgate_http_requests_total{call="forward_auth",status="200"}') < sum(served):
                raise SystemExit("requests passed unchecked")
            print(f"| {method} | {result.baseline_nanos / 1000:.0f} µs | {result} |", flush=True)


if __name__ == "__main__":
    main()
