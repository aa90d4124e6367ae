#!/usr/bin/env python3
"""Compares the CPU time per check of Tollgate with throttlecrab and Redis, and of some features with a plain check.

Each pair shares one CPU, and the load generators have another. Requires Linux and `.ci/install --benchmarks`.
"""

import argparse
import json
import random
import re
import secrets
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from os import sched_setaffinity
from pathlib import Path

from harness import large_policies, paired, servers
from harness.chart import bar_chart

CONNECTIONS = 32
KEYS = 100_000
LIMIT = 10_000_000
REFUSED_FLOOD = {"limit": 2, "keys": 100}
SCANNERS = '[[limit]]\nname = "scanners"\nkey = ["ip"]\nstatuses = [404]\nlimit = 10\nwindow = "10m"\nban.for = "1h"\n'
REDIS_8_8 = "redis-server-8.8"
# Each load generator replaces this with an address of the same length.
KEY = "10.XXX.XXX.XXX"
WRK_SCRIPT = """
function init(arguments)
  head, tail, keys = arguments[1], arguments[2], tonumber(arguments[3])
  math.randomseed(arguments[4])
end
function request()
  local key = math.random(keys) - 1
  return string.format("%s10.%d.%d.%d%s", head, 100 + key / 10000, 100 + key / 100 % 100, 100 + key % 100, tail)
end
"""
# Refunds each check by its ID.
WRK_REFUNDS = """
local check, ids = request, {}
function response(status, headers, body)
  ids[#ids + 1] = body:match('"id":"([^"]+)","allowed"')
end
function request()
  local id = table.remove(ids)
  local headers = { ["content-type"] = "application/json" }
  return id and wrk.format("POST", "/v1/refund", headers, '{"id":"' .. id .. '"}') or check()
end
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
BROWSER_HEADERS = {
    "user-agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "accept-language": "en-GB,en;q=0.5",
    "accept-encoding": "gzip, deflate, br, zstd",
    "referer": "https://shop.example/products",
    "cookie": "session=4f1c2a9e8b7d4c3fa6e5d0b1c2938475; theme=dark",
    "sec-fetch-mode": "navigate",
    "host": "shop.example",
}
TARGET = "/products/42?page=2"
TOKEN = secrets.token_hex(32)


def message(line: str, headers: dict[str, str], body: str = "") -> str:
    return f"{line} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items()) + f"\r\n{body}"


def post(path: str, fields: dict[str, object], headers: dict[str, str] | None = None) -> str:
    body = json.dumps(fields, separators=(",", ":"))
    usual = {"host": "localhost", "content-type": "application/json", "content-length": str(len(body))}
    return message(f"POST {path}", usual | (headers or {}), body)


check = partial(post, "/v1/check", {"attributes": {"ip": KEY}})
MINIMAL_CHECK = check({"prefer": "return=minimal"})
CHECK_REQUEST = post(
    "/v1/check-request",
    {"peer": KEY, "method": "GET", "target": TARGET, "headers": [part for line in BROWSER_HEADERS.items() for part in line]},
    # As the middleware for Express sends it.
    {"tollgate-reading": "case=ignore, trailing-slash=ignore, head=get, cookie=first"},
)
FORWARD_AUTH = message(
    "GET /v1/forward-auth/default",
    BROWSER_HEADERS | {"x-forwarded-for": KEY, "x-forwarded-method": "GET", "x-forwarded-uri": TARGET},
)


@dataclass
class Server:
    pids: list[int]
    port: int
    request: str
    keys: int = KEYS
    admits: bool = True
    connections: int = CONNECTIONS
    script: str = WRK_SCRIPT
    host: str = "127.0.0.1"

    def saturate(self, seconds: int) -> int:
        """Sends as fast as the server responds, and returns the number of checks."""
        with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
            script.write(self.script)
            script.flush()
            output = servers.load(
                *("wrk", "-t1", f"-c{self.connections}", f"-d{seconds}", f"-s{script.name}", f"http://127.0.0.1:{self.port}"),
                # A service that is still warming up can take more than wrk's default of 2 s.
                "--timeout=10s",
                *("--", *self.request.split(KEY), str(self.keys), str(random.getrandbits(30))),
            )
        sample = self.send(0)
        is_expected = "Non-2xx" not in output if self.admits else b'"allowed":false' in sample
        if "Socket errors" in output or not is_expected or self.is_admission(sample) != self.admits:
            raise SystemExit(f"unexpected responses:\n{output}\n{sample!r}")
        return int(re.findall(r"(\d+) requests in", output)[0])

    def is_admission(self, response: bytes) -> bool:
        return response.startswith(b"HTTP/1.1 200") and b'"allowed":false' not in response

    def request_for(self, key: int) -> bytes:
        return self.request.replace(KEY, f"10.{100 + key // 10000}.{100 + key // 100 % 100}.{100 + key % 100}").encode()

    def connect(self) -> socket.socket:
        return socket.create_connection((self.host, self.port))

    def send(self, key: int) -> bytes:
        with self.connect() as connection:
            connection.sendall(self.request_for(key))
            return self.receive(connection)

    def receive(self, connection: socket.socket) -> bytes:
        return connection.recv(4096)

    def nanos_per_check(self, seconds: int) -> float:
        before = sum(map(servers.cpu_nanos, self.pids))
        checks = self.saturate(seconds)
        time.sleep(0.3)  # Includes the last replication.
        return (sum(map(servers.cpu_nanos, self.pids)) - before) / checks

    def latencies(self, rate: int) -> Iterator[float]:
        """Half a second on one connection, in microseconds. A check that is sent late counts from when it was due."""
        requests = [self.request_for(random.randrange(self.keys)) for _ in range(rate // 2)]
        with self.connect() as connection:
            due = time.perf_counter() + 0.005
            for request in requests:
                while time.perf_counter() < due:
                    pass
                connection.sendall(request)
                response = self.receive(connection)
                yield (time.perf_counter() - due) * 1e6
                if not self.is_admission(response):
                    raise SystemExit(f"unexpected response: {response!r}")
                due += 1 / rate


class Redis(Server):
    client_options: tuple[str, ...] = ()

    def saturate(self, seconds: int) -> int:
        servers.redis_client("redis-cli", self.port, *self.client_options, "CONFIG", "RESETSTAT")
        # redis-benchmark has no time limit of its own.
        command = f"timeout {seconds} redis-benchmark -h 127.0.0.1 -p {self.port} -c {CONNECTIONS} -r {self.keys} -n {LIMIT}"
        arguments = [*command.split(), *self.client_options, *self.request.replace(KEY, "__rand_int__").split()]
        subprocess.run(servers.pinned(servers.CPUS[-1:], *arguments), capture_output=True, check=False)
        statistics = " ".join(servers.redis_client("redis-cli", self.port, *self.client_options, "INFO", "commandstats"))
        name = self.request.split()[0].lower()
        return int(re.findall(rf"cmdstat_{name}:calls=(\d+)\S*failed_calls=0", statistics)[0])

    def is_admission(self, response: bytes) -> bool:
        return response.startswith((b":", b"*"))


class TlsRedis(Redis):
    """Its clients do not verify the certificate, which makes no difference to the server."""

    client_options = ("--tls", "--insecure")

    def connect(self) -> socket.socket:
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return context.wrap_socket(super().connect())


@dataclass
class Application(Server):
    """bench/embedded, which is its own load generator."""

    process: subprocess.Popen[str] | None = None

    def saturate(self, seconds: int) -> int:
        assert self.process and self.process.stdin and self.process.stdout
        print(seconds, file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())


Side = Callable[[], AbstractContextManager[Server]]


@contextmanager
def throttlecrab(limit: int = LIMIT, keys: int = KEYS) -> Iterator[Server]:
    command = ("throttlecrab-server", "--log-level=error", "--http", "--http-host=127.0.0.1", "--http-port")
    with servers.listening(*command) as (pid, port):
        request = post("/throttle", {"key": KEY, "max_burst": limit, "count_per_period": limit, "period": 60})
        yield Server([pid], port, request, keys, admits=limit == LIMIT)


@contextmanager
def redis() -> Iterator[Server]:
    with servers.redis() as (pid, port):
        [script] = servers.redis_client("redis-cli", port, "SCRIPT", "LOAD", REDIS_SCRIPT)
        yield Redis([pid], port, f"EVALSHA {script} 1 {KEY} {LIMIT} 60\r\n")


@contextmanager
def increx(replicas: int = 0) -> Iterator[Server]:
    """The cheapest Redis: a fixed window with the command that Redis has for it, in plaintext, and nothing on disk."""
    with ExitStack() as stack:
        pid, port = stack.enter_context(servers.redis(REDIS_8_8, "--repl-diskless-sync-delay", "0"))
        pids = [pid]
        for _ in range(replicas):
            pid, replica = stack.enter_context(servers.redis(REDIS_8_8, "--replicaof", "127.0.0.1", str(port)))
            servers.wait_until(partial(has_synchronised, replica))
            pids.append(pid)
        yield Redis(pids, port, f"INCREX {KEY} BYINT 1 UBOUND {LIMIT} EX 60 ENX\r\n")


@contextmanager
def like_for_like(replicas: int = 0, source: str = REDIS_SCRIPT, arguments: str = f"{LIMIT} 60") -> Iterator[Server]:
    """A Redis that does a node's job: a sliding window, TLS on the network, and an append-only file synced each second."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        certificate, key = f"{folder}/redis.pem", f"{folder}/redis.key"
        generate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
        servers.load(*generate.split(), "-out", certificate, "-keyout", key)
        options = [
            *("--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", certificate),
            *("--tls-auth-clients", "no", "--tls-replication", "yes", "--repl-diskless-sync-delay", "0"),
            *("--appendonly", "yes", "--appendfsync", "everysec"),
        ]
        tls_port = servers.free_port()
        pid, port = stack.enter_context(servers.redis(REDIS_8_8, *options, "--tls-port", str(tls_port)))
        pids = [pid]
        for _ in range(replicas):
            pid, replica = stack.enter_context(servers.redis(REDIS_8_8, *options, "--replicaof", "127.0.0.1", str(tls_port)))
            servers.wait_until(partial(has_synchronised, replica))
            pids.append(pid)
        [script] = servers.redis_client("redis-cli", port, "SCRIPT", "LOAD", source)
        yield TlsRedis(pids, tls_port, f"EVALSHA {script} 1 {KEY} {arguments}\r\n")


def has_synchronised(replica: int) -> bool:
    return "master_link_status:up" in servers.redis_client("redis-cli", replica, "INFO", "replication")


@dataclass
class RedisPort(Redis):
    """A node's Redis port. Its saturating load has pipelines of 16."""

    http: str = ""

    def saturate(self, seconds: int) -> int:
        before = servers.metric(self.http, "tollgate_limit_checks_total")
        command = f"timeout {seconds} redis-benchmark -p {self.port} -P 16 -c 16 -r {self.keys} -n {LIMIT}"
        arguments = [*command.split(), *self.request.replace(KEY, "__rand_int__").split()]
        subprocess.run(servers.pinned(servers.CPUS[-1:], *arguments), capture_output=True, check=False)
        return int(servers.metric(self.http, "tollgate_limit_checks_total") - before)


def redis_port(cluster: servers.Cluster) -> Server:
    node = cluster["nodes"][0]
    pids, port = [member["pid"] for member in cluster["nodes"]], int(node["redis"].rsplit(":")[-1])
    return RedisPort(pids, port, f"CL.THROTTLE {KEY} 9999 1 60\r\n", http=node["http"])


@contextmanager
def with_pipelines(binary: str, nodes: int) -> Iterator[Server]:
    with servers.with_quota(binary, nodes) as cluster:
        yield redis_port(cluster)


def policies(limit: int = LIMIT, settings: str = 'window = "1m"') -> str:
    return f'[[limit]]\nname = "per-key"\nkey = ["ip"]\nlimit = {limit}\n{settings}\n'


def first_node(cluster: servers.Cluster, request: str) -> Server:
    return Server([node["pid"] for node in cluster["nodes"]], int(cluster["nodes"][0]["http"].rsplit(":")[-1]), request)


@contextmanager
def tollgate(binary: str, nodes: int = 1, request: str = check(), keys: int = KEYS, limit: int = LIMIT) -> Iterator[Server]:
    with servers.with_quota(binary, nodes, text=policies(limit)) as cluster:
        server = first_node(cluster, request)
        server.keys = keys
        server.admits = limit == LIMIT
        yield server


@contextmanager
def with_tolerance(binary: str) -> Iterator[Server]:
    with servers.with_quota(binary, 3, text=policies(settings='window = "10s"\ntolerance = 0.05')) as cluster:
        server = first_node(cluster, check())
        # New keys get credit once the members have been stable for a window.
        new_keys = iter(range(KEYS))
        servers.wait_until(lambda: re.search(rb'"cached"|"credit"', server.send(next(new_keys))) is not None)
        yield server


@contextmanager
def with_statuses(binary: str, nodes: int, keys: int = KEYS, limit: int = LIMIT) -> Iterator[Server]:
    with servers.with_quota(binary, nodes, text=policies(limit) + SCANNERS) as cluster:
        server = first_node(cluster, check())
        server.keys = keys
        server.admits = limit == LIMIT
        yield server


@contextmanager
def with_paid_quota(binary: str, nodes: int, refunds: str = "") -> Iterator[Server]:
    """A rate and a monthly quota, checked as middleware does."""
    request = CHECK_REQUEST.replace("\r\n", "\r\ntollgate-report: refund\r\n", 1)
    quota = policies(settings=f'algorithm = "fixed-window"\ncalendar = "month"\n{refunds}').replace("per-key", "quota")
    with servers.with_quota(binary, nodes, text=policies() + quota) as cluster:
        server = first_node(cluster, request)
        if (b"refund quota" in server.send(0)) != bool(refunds):
            raise SystemExit("the decision does not list the quota's refunds")
        yield server


@contextmanager
def with_policies(binary: str, text: str, request: str) -> Iterator[Server]:
    with servers.with_quota(binary, 1, text=text) as cluster:
        server = first_node(cluster, request)
        if b"x-ratelimit-limit" not in server.send(0):
            raise SystemExit("no limit applies")
        yield server


def large_policy_rows(binary: str) -> dict[str, tuple[Side, Side]]:
    """Forward-auth under a large policy, beside the same request under a plain limit."""
    path = large_policies.path_of(large_policies.routes()[-23])
    crawlers = policies() + large_policies.crawlers()
    agent = BROWSER_HEADERS["user-agent"]
    cases = {
        "800 routes": (large_policies.by_route(LIMIT), FORWARD_AUTH.replace(TARGET, path)),
        "700 names": (crawlers, FORWARD_AUTH),
        "700 names, 8 KB": (crawlers, FORWARD_AUTH.replace(agent, large_policies.long_user_agent())),
    }
    side = partial(partial, with_policies, binary)
    return {
        name: (side(policies(), request), side(text, request))
        for name, (text, request) in cases.items()
    }


@contextmanager
def with_refunds(binary: str, nodes: int) -> Iterator[Server]:
    """Half of the requests are checks, and half their refunds."""
    with tollgate(binary, nodes) as server:
        server.script += WRK_REFUNDS
        yield server


@contextmanager
def with_scoped_token(binary: str) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as folder:
        node = servers.Node(binary, Path(folder))
        (node.folder / "policies.toml").write_text(policies())
        (node.folder / "token").write_text(TOKEN)
        tokens = 'require_token = true\ntoken = [{ name = "shop", file = "token", role = "check", policies = ["default"] }]'
        node.config.write_text(node.config.read_text().replace("[http]", f"[http]\n{tokens}"))
        with node.running() as cluster:
            yield first_node(cluster, check({"authorization": f"Bearer {TOKEN}"}))


@contextmanager
def application(program: str, *arguments: str) -> Iterator[Server]:
    command = servers.pinned(servers.CPUS[:1], program, *arguments)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Application([process.pid], 0, "", process=process)


@contextmanager
def with_sidecar(binary: str, program: str, *options: str) -> Iterator[Server]:
    with servers.with_quota(binary, 1, text=policies()) as cluster:
        [node] = cluster["nodes"]
        with application(program, *options, "quic", "dev", node["quic"], cluster["dir"]) as server:
            server.pids.append(node["pid"])
            yield server


def comparisons(binary: str) -> dict[str, dict[str, tuple[Side, Side]]]:
    """The baseline and the measured side of each row, under the baseline's name."""
    plain = partial(tollgate, binary)
    return {
        "throttlecrab": {
            "Tollgate": (throttlecrab, plain),
            "Tollgate, check-request": (throttlecrab, partial(plain, request=CHECK_REQUEST)),
            "Tollgate, forward-auth": (throttlecrab, partial(plain, request=FORWARD_AUTH)),
            "Tollgate, minimal response": (throttlecrab, partial(plain, request=MINIMAL_CHECK)),
            "Tollgate, refused flood": (partial(throttlecrab, **REFUSED_FLOOD), partial(plain, **REFUSED_FLOOD)),
            "Tollgate, three nodes": (throttlecrab, partial(plain, 3)),
            "Tollgate, three with tolerance": (throttlecrab, partial(with_tolerance, binary)),
            "Redis with a script": (throttlecrab, redis),
        },
        "Redis 8.8's INCREX": {
            "One node, beside one Redis": (increx, plain),
            "Three nodes, beside a primary and a replica": (partial(increx, 1), partial(plain, 3)),
        },
        "Redis 8.8 with TLS, a sliding-window script and an append-only file": {
            "One node, beside one like-for-like Redis": (like_for_like, plain),
            "Three nodes, beside a like-for-like pair": (partial(like_for_like, 1), partial(plain, 3)),
        },
        "a plain check": {
            "A scoped token": (plain, partial(with_scoped_token, binary)),
            "1,000,000 keys": (plain, partial(plain, keys=1_000_000)),
            **large_policy_rows(binary),
        },
    }


def comparisons_with_earlier(binary: str, earlier: str) -> dict[str, dict[str, tuple[Side, Side]]]:
    """Both binaries get the same requests. The three routes have the headers of withdrawal that the packages send."""
    requests = {"check": check(), "check-request": CHECK_REQUEST, "forward-auth": FORWARD_AUTH}
    sides: dict[str, Callable[[str], AbstractContextManager[Server]]] = {}
    for name, request in requests.items():
        request = request.replace("\r\n", "\r\ntollgate-withdraw: if-direct\r\nconnection: keep-alive, tollgate\r\n", 1)
        for nodes in (1, 3):
            sides[f"{name}, {nodes} node(s)"] = partial(tollgate, nodes=nodes, request=request)
    for nodes in (1, 3):
        sides[f"pipelines of 16, {nodes} node(s)"] = partial(with_pipelines, nodes=nodes)
    sides["three without withdrawal"] = partial(tollgate, nodes=3)
    sides["minimal response"] = partial(tollgate, request=MINIMAL_CHECK)
    sides["refused flood"] = partial(tollgate, **REFUSED_FLOOD)
    sides["three with tolerance"] = with_tolerance
    sides["check and refund, 1 node(s)"] = partial(with_refunds, nodes=1)
    sides["check and refund, 3 node(s)"] = partial(with_refunds, nodes=3)
    sides["one with statuses"] = partial(with_statuses, nodes=1)
    sides["three with statuses"] = partial(with_statuses, nodes=3)
    sides["refused flood on three with statuses"] = partial(with_statuses, nodes=3, **REFUSED_FLOOD)
    for name, refunds in [("with", 'refund_statuses = ["5xx", 422]'), ("without", "")]:
        for nodes in (1, 3):
            sides[f"quota {name} refund_statuses, {nodes} node(s)"] = partial(with_paid_quota, nodes=nodes, refunds=refunds)
    rows: dict[str, tuple[Side, Side]] = {name: (partial(side, earlier), partial(side, binary)) for name, side in sides.items()}
    return {"the earlier binary": rows}


def comparisons_of_embedded(binary: str, program: str, earlier: str | None) -> dict[str, dict[str, tuple[Side, Side]]]:
    """The application's CPU time counts too, except for the load generator of throttlecrab."""
    secret = servers.load(binary, "keygen").strip()

    def embedded(nodes: int, *options: str, text: str = policies(), path: str = program) -> Side:
        return partial(application, path, *options, "embedded", str(nodes), text, secret)

    governor = partial(application, program, "governor")
    bucket = policies(settings='window = "1m"\nalgorithm = "token-bucket"')
    many = "--in-flight=64"
    if earlier:
        rows = {
            "Sliding window": (embedded(1, path=earlier), embedded(1)),
            "Token bucket": (embedded(1, text=bucket, path=earlier), embedded(1, text=bucket)),
            "Three nodes, 64 in flight": (embedded(3, many, path=earlier), embedded(3, many)),
        }
        return {"the earlier application": rows}
    return {
        "governor": {"Sliding window": (governor, embedded(1)), "Token bucket": (governor, embedded(1, text=bucket))},
        "the QUIC client and its node": {
            "One at a time": (partial(with_sidecar, binary, program), embedded(1)),
            "64 in flight": (partial(with_sidecar, binary, program, many), embedded(1, many)),
        },
        "throttlecrab": {"Three nodes, 64 in flight": (throttlecrab, embedded(3, many))},
    }


def report_cpu(options: argparse.Namespace) -> None:
    if options.embedded:
        tables = comparisons_of_embedded(options.binary, options.embedded, options.earlier)
    elif options.earlier:
        tables = comparisons_with_earlier(options.binary, options.earlier)
    else:
        tables = comparisons(options.binary)
    for baseline, rows in tables.items():
        print(f"\n| Check | CPU relative to {baseline} (range of rounds) | Baseline |\n| --- | --- | --- |")
        bars = {baseline: 1.0}
        for name in filter(options.only.search, rows):
            result = paired.compare(*rows[name], Server.nanos_per_check, (2, options.seconds), options.rounds)
            print(f"| {name} | {result} | {result.baseline_nanos / 1e3:.3g} µs |", flush=True)
            bars[name] = result.ratio
        if options.chart and baseline == "throttlecrab":
            options.chart.write_text(bar_chart("Server CPU per check, relative to throttlecrab (lower is better)", bars))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--earlier", help="path of an earlier binary or --embedded application, as the only baseline")
    parser.add_argument("--embedded", help="path of tollgate-embedded-bench, to measure embedded nodes")
    parser.add_argument("--only", type=re.compile, default="", help="a pattern that selects rows")
    parser.add_argument("--rounds", type=int, default=4, help="number of rounds per row")
    parser.add_argument("--seconds", type=int, default=3, help="length of each round, after its warm-up")
    parser.add_argument("--chart", type=Path, help="write the ratios to this SVG file")
    options = parser.parse_args()
    # The rows that `--only` selects may need no other server.
    others = ("throttlecrab-server", "redis-server", REDIS_8_8, "redis-benchmark")
    for program in ("wrk", *(() if options.earlier or options.only.pattern else others)):
        if not shutil.which(program):
            parser.error(f"{program} not found; run .ci/install --benchmarks and add ~/.cache/tollgate-tools/bin to PATH")
    random.seed(1)
    sched_setaffinity(0, servers.CPUS[-1:])
    report_cpu(options)


if __name__ == "__main__":
    main()
