#!/usr/bin/env python3
"""Runs Tollgate, throttlecrab and Redis side by side: CPU per check, throughput, and latency at a fixed rate.

The servers share one CPU and the load generator has another. Each round loads every server in turn with random
keys that are all admitted. Requires Linux and `.ci/install --benchmarks`.
"""

import argparse
import random
import re
import shutil
import socket
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from os import sched_setaffinity
from pathlib import Path
from statistics import median, quantiles

import servers
from chart import bar_chart

CONNECTIONS = 32
LIMIT = 10_000_000
POLICIES = f'[[limit]]\nname = "per-key"\nkey = ["key"]\nlimit = {LIMIT}\nwindow = "1m"\n'
# Twelve characters, which each load generator replaces with as many digits.
KEY = "__rand_int__"
WRK_SCRIPT = """
function init(arguments) template, keys = arguments[1], tonumber(arguments[2]) math.randomseed(arguments[3]) end
function request() return string.format(template, math.random(keys) - 1) end
"""
# A sliding window of two counters, the previous one weighted by its overlap.
REDIS_SCRIPT = """
local limit, window = tonumber(ARGV[1]), tonumber(ARGV[2])
local time = redis.call('TIME')
local index, elapsed = math.modf((time[1] + time[2] / 1e6) / window)
local current = KEYS[1] .. ':' .. index
local counts = redis.call('MGET', KEYS[1] .. ':' .. (index - 1), current)
local used = (counts[1] or 0) * (1 - elapsed) + (counts[2] or 0)
if used + 1 > limit then return redis.error_reply('refused') end
if redis.call('INCR', current) == 1 then redis.call('EXPIRE', current, 2 * window) end
return math.floor(limit - used - 1)
"""


@dataclass
class Server:
    name: str
    pids: list[int]
    port: int
    request: str
    keys: int = 100_000
    cpu: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)
    latencies: list[float] = field(default_factory=list)

    def saturate(self, folder: Path, seconds: int) -> int:
        """Sends as fast as the server responds, and returns the number of checks."""
        output = servers.load(
            *("wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}", f"-s{folder}/wrk.lua", f"http://127.0.0.1:{self.port}"),
            *("--", self.request.replace(KEY, "%012d"), str(self.keys), str(random.getrandbits(30))),
        )
        if "Non-2xx" in output or "Socket errors" in output:
            raise SystemExit(f"{self.name} did not admit every check:\n{output}")
        return int(re.findall(r"(\d+) requests in", output)[0])

    def is_admission(self, response: bytes) -> bool:
        return response.startswith(b"HTTP/1.1 200") and not re.search(rb'"allowed":false|tollgate-degraded', response)

    def check(self, key: str) -> bytes:
        with socket.create_connection(("127.0.0.1", self.port)) as connection:
            connection.sendall(self.request.replace(KEY, key).encode())
            return connection.recv(4096)

    def with_remote_key(self) -> "Server":
        """Always sends one key that the entry node does not own."""
        keys = (f"{number:012}" for number in range(1000))
        self.request = self.request.replace(KEY, next(key for key in keys if b'"node":"n1"' not in self.check(key)))
        return self

    def measure_cpu(self, folder: Path, seconds: int) -> None:
        before, start = sum(map(servers.cpu_nanos, self.pids)), time.monotonic()
        checks = self.saturate(folder, seconds)
        self.rates.append(checks / (time.monotonic() - start))
        time.sleep(0.3)  # Includes the last replication.
        self.cpu.append((sum(map(servers.cpu_nanos, self.pids)) - before) / checks / 1e3)

    def measure_latency(self, rate: int) -> None:
        """Half a second on one connection. A check that is sent late counts from the time when it was due."""
        requests = [self.request.replace(KEY, f"{random.randrange(self.keys):012}").encode() for _ in range(rate // 2)]
        with socket.create_connection(("127.0.0.1", self.port)) as connection:
            due = time.perf_counter() + 0.005
            for request in requests:
                while time.perf_counter() < due:
                    pass
                connection.sendall(request)
                response = connection.recv(4096)
                self.latencies.append((time.perf_counter() - due) * 1e6)
                if not self.is_admission(response):
                    print(f"warning: {self.name} responded with {response[:400]!r}")
                due += 1 / rate


class Redis(Server):
    def saturate(self, folder: Path, seconds: int) -> int:
        checks = int(seconds * median(self.rates or [40_000]))
        options = f"-q -c {CONNECTIONS} -r {self.keys} -n {checks}"
        servers.redis_client("redis-benchmark", self.port, *options.split(), *self.request.split())
        return checks

    def is_admission(self, response: bytes) -> bool:
        return response.startswith(b":")


def post(path: str, body: str, header: str = "") -> str:
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{header}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n{body}"


def start(stack: ExitStack, folder: Path, options: argparse.Namespace) -> list[Server]:
    """Starts all servers. The first is the baseline."""

    def tollgate(name: str, binary: str, nodes: int, header: str = "", keys: int = Server.keys, file: str = "policies") -> Server:
        cluster = stack.enter_context(servers.dev(binary, f"--nodes={nodes}", f"--policies={folder}/{file}.toml"))
        port = int(cluster["nodes"][0]["http"].rsplit(":")[-1])
        request = post("/v1/check", f'{{"attributes":{{"key":"{KEY}"}}}}', header)
        return Server(name, [node["pid"] for node in cluster["nodes"]], port, request, keys)

    (folder / "policies.toml").write_text(POLICIES)
    (folder / "wrk.lua").write_text(WRK_SCRIPT)
    command = ("throttlecrab-server", "--log-level=error", "--http", "--http-host=127.0.0.1", "--http-port")
    pid, port = stack.enter_context(servers.listening(*command))
    body = f'{{"key":"{KEY}","max_burst":{LIMIT},"count_per_period":{LIMIT},"period":60}}'
    if options.tolerance:
        (folder / "tolerant.toml").write_text(f"{POLICIES}tolerance = 0.05\n")
        started = [
            Server("throttlecrab, one key", [pid], port, post("/throttle", body), keys=1),
            tollgate("One node, one key", options.binary, 1, keys=1),
            tollgate("Three nodes, one key", options.binary, 3, keys=1).with_remote_key(),
            tollgate("Three nodes, one key, tolerance", options.binary, 3, keys=1, file="tolerant").with_remote_key(),
            tollgate("Three nodes, 100,000 keys", options.binary, 3),
            tollgate("Three nodes, 100,000 keys, tolerance", options.binary, 3, file="tolerant"),
        ]
        # New keys get credit once the members have been stable for a window.
        servers.wait_until(lambda: b'"cached"' in started[-1].check(f"{random.getrandbits(48):012x}"))
        return started
    started = [
        Server("throttlecrab", [pid], port, post("/throttle", body)),
        tollgate("Tollgate", options.binary, 1),
        tollgate("Tollgate, minimal response", options.binary, 1, header="Prefer: return=minimal\r\n"),
        tollgate("Tollgate, three nodes", options.binary, 3),
    ]
    if options.million:
        started.append(tollgate("Tollgate, 1,000,000 keys", options.binary, 1, keys=1_000_000))
    if options.previous:
        started += [tollgate("Previous", options.previous, 1), tollgate("Previous, three nodes", options.previous, 3)]
    pid, port = stack.enter_context(servers.redis())
    [script] = servers.redis_client("redis-cli", port, "SCRIPT", "LOAD", REDIS_SCRIPT)
    return [*started, Redis("Redis with a script", [pid], port, f"EVALSHA {script} 1 {KEY} {LIMIT} 60\r\n")]


def report(measured: list[Server], chart: Path | None) -> None:
    print("| Server | CPU per check | Ratio (range of rounds) | Checks per second | p50 | p99 |")
    print("| --- " * 6 + "|")
    bars = {}
    for server in measured:
        ratios = [own / baseline for own, baseline in zip(server.cpu, measured[0].cpu, strict=True)]
        bars[server.name] = median(ratios)
        percentiles = quantiles(server.latencies, n=100)
        print(
            f"| {server.name} | {median(server.cpu):.1f} µs "
            f"| {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) "
            f"| {round(median(server.rates), -3):,.0f} | {percentiles[49]:,.0f} µs | {percentiles[98]:,.0f} µs |"
        )
    if chart:
        chart.write_text(bar_chart("Server CPU per check, relative to throttlecrab (lower is better)", bars))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--previous", help="path of another tollgate binary to measure beside it")
    parser.add_argument("--million", action="store_true", help="also measure a node with 1,000,000 keys")
    parser.add_argument("--tolerance", action="store_true", help="measure a hot key and a limit with a tolerance instead")
    parser.add_argument("--rounds", type=int, default=21, help="number of runs per server")
    parser.add_argument("--seconds", type=int, default=1, help="length of each run at full load")
    parser.add_argument("--rate", type=int, default=1000, help="checks per second for the latencies")
    parser.add_argument("--chart", type=Path, help="write the ratios to this SVG file")
    options = parser.parse_args()
    for program in ("throttlecrab-server", "wrk", "redis-server", "redis-benchmark"):
        if not shutil.which(program):
            parser.error(f"{program} not found; run .ci/install --benchmarks and add ~/.cache/tollgate-tools/bin to PATH")
    random.seed(1)
    sched_setaffinity(0, servers.CPUS[-1:])
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        measured = start(stack, folder, options)
        # Before the full load, whose background work would delay the other servers on the CPU.
        for server in measured * options.rounds:
            server.measure_latency(options.rate)
        for server in measured:
            server.saturate(folder, max(1, server.keys // 50_000))
        for server in measured * options.rounds:
            server.measure_cpu(folder, options.seconds)
    report(measured, options.chart)


if __name__ == "__main__":
    main()
