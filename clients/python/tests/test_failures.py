"""Failover and failing open: the shared cases against mocks, and real nodes that are killed, paused and restarted."""

import asyncio
import re
import signal
import socket
import socketserver
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest
from cluster import CASES, ONCE_PER_USER, binary, dev_cluster, free_port, is_listening, process, single_node, wait_until

from tollgate_ratelimit import AsyncClient, Client, RateLimited, RequestError, __version__, _transport

TIMEOUTS = {"hang": 0.5, "drop": 0.5, "truncate": 0.5, "bad_gateway": 0.5, "ready_but_slow": 1, "joining_and_slow": 1}
TIMEOUTS |= {"only_probes": 1, "withdraws_but_loses": 1, "withdraws_but_busy": 1, "withdraws_but_slow": 1}
"""For the mocks that make a client wait."""


@contextmanager
def mock_node(behaviour):
    """Yields the mock's URL and the head of each check that it has read."""
    received = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            while line := self.rfile.readline():
                head = b"".join(iter(self.rfile.readline, b"\r\n"))
                if line.startswith(b"POST"):
                    self.rfile.read(int(re.search(rb"content-length: (\d+)", head)[1]))
                    if b"/v1/checks" not in line:
                        received.append(head)
                    # The test may change the behaviour as soon as it has the response.
                    current = dict(behaviour)
                    time.sleep(current.get("delay_ms", 0) / 1000)
                    self.wfile.write(current.get("send", "").encode())
                    if current.get("drop_next"):
                        self.rfile.readline()
                        return
                    if current.get("close"):
                        return
                elif "ready" in behaviour:
                    backlog = behaviour.get("backlog")
                    more = "" if backlog is None else f"tollgate-withdraw: on-close\r\ntollgate-backlog: {backlog}\r\n"
                    status = behaviour["ready"]
                    self.wfile.write(f"HTTP/1.1 {status} Probed\r\n{more}content-length: 0\r\n\r\n".encode())

    if not behaviour.get("listen", True):
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            yield f"http://127.0.0.1:{closed.getsockname()[1]}", received
        return
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}", received
        finally:
            server.shutdown()


def outcome(client):
    try:
        decision = client.check({"user": "u"})
    except RequestError:
        return "error"
    if decision.unavailable:
        assert decision.degraded and decision.reason == "unavailable"
        return "failed_open" if decision.allowed else "failed_closed"
    if decision.reason == "overloaded":
        return "overloaded"
    return "allowed" if decision.allowed else "refused"


@pytest.mark.parametrize("case", CASES["failures"], ids=lambda case: case["name"])
def test_shared_case(case, new_client, caplog):
    with ExitStack() as stack:
        mocks = [stack.enter_context(mock_node(CASES["mocks"][name])) for name in case["nodes"]]
        timeout = min(TIMEOUTS.get(name, 30) for name in case["nodes"])
        client = new_client([url for url, _ in mocks], timeout, fail_closed=case.get("fail_closed", False))
        assert [outcome(client) for _ in case["outcomes"]] == case["outcomes"]
        wait_until(lambda: sum(len(received) for _, received in mocks) >= sum(case["received"]))
        assert [len(received) for _, received in mocks] == case["received"]
        reports = [sum(map(int, re.findall(rb"tollgate-unchecked: (\d+)", b"".join(heads)))) for _, heads in mocks]
        assert reports == case.get("unchecked", reports)
        assert ("is unavailable" in caplog.text) == any(it.startswith("failed") for it in case["outcomes"])


def test_a_call_names_the_package_and_asks_for_withdrawal(new_client):
    with mock_node(CASES["mocks"]["admit"]) as (url, received):
        new_client(url).check()
        assert f"user-agent: tollgate-python/{__version__}\r\ntollgate-withdraw: if-direct\r\n".encode() in received[0]


def test_repeats_have_a_budget(new_client, monkeypatch):
    monkeypatch.setattr(_transport, "_MAX_REPEATS", 3)
    with mock_node(CASES["mocks"]["withdraws_but_drops"]) as (url, received):
        client = new_client(url)
        assert {outcome(client) for _ in range(60)} == {"overloaded"}
        assert len(received) == 60 + 3 + 2


def test_a_slow_node_is_avoided_until_it_is_quick(new_client, caplog):
    slow = {**CASES["mocks"]["admit"], "ready": 200, "delay_ms": 300}
    with mock_node(slow) as (first, _), mock_node(CASES["mocks"]["refuse"]) as (second, _):
        client = new_client([first, second], timeout=2)
        assert [outcome(client) for _ in range(7)] == ["allowed"] * 5 + ["refused"] * 2
        assert f"{first} is slow" in caplog.text
        slow["delay_ms"] = 0
        wait_until(lambda: outcome(client) == "allowed")
        assert f"{first} is quick again" in caplog.text


def unavailable(detail):
    body = f'{{"detail":"{detail}"}}'
    return f"HTTP/1.1 503 Service Unavailable\r\ncontent-length: {len(body)}\r\n\r\n{body}"


def test_an_exhausted_request_budget_does_not_fail_open(new_client):
    behaviour = {"send": unavailable("too many large requests"), "drop_next": True}
    with mock_node(behaviour) as (url, _):
        client = new_client(url)
        with pytest.raises(RequestError, match="503: too many large requests"):
            client.check(dict.fromkeys("abcde", "x" * 1000))
        behaviour.update(CASES["mocks"]["refuse"])
        assert outcome(client) == "refused"


@pytest.mark.parametrize(
    ("failure", "cause"),
    [({"send": unavailable("a counter is missing")}, "a counter is missing"), ({"send": "", "close": True}, "be lost")],
    ids=["503", "outage"],
)
def test_every_failed_adjustment_is_logged(failure, cause, new_client, caplog):
    behaviour = dict(CASES["mocks"]["admit"])
    with mock_node(behaviour) as (url, _):
        client = new_client(url)
        decision = client.check()
        behaviour.update(failure)
        assert [client.refund(decision) for _ in range(3)] == [False] * 3
        assert caplog.text.count("/v1/refund") == caplog.text.count(cause) == 3


def test_an_id_that_one_node_does_not_know_is_sent_to_the_next(new_client):
    behaviour = dict(CASES["mocks"]["admit"])
    with mock_node(behaviour) as (first, _), mock_node(CASES["mocks"]["admit"]) as (second, _):
        client = new_client([first, second])
        decision = client.check()
        behaviour.update(CASES["mocks"]["unknown_policy"])
        assert client.refund(decision)


def test_a_node_that_ignores_max_wait(new_client):
    body = '{"id":"a","allowed":true,"delay_ms":50,"limits":[]}'
    with mock_node({"send": f"HTTP/1.1 200 OK\r\ncontent-length: {len(body)}\r\n\r\n{body}"}) as (url, _):
        client = new_client(url)
        assert (client.check().delay, client.check(max_wait=1).delay) == (0.05, 0)
        with pytest.raises(RequestError, match="ignored max_wait"):
            client.check(max_wait=0.04)


def test_a_loop_that_is_blocked_while_connecting_is_no_outage():
    async def scenario(listener):
        client = AsyncClient(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=1)
        check = asyncio.create_task(client.check())
        await asyncio.sleep(0)
        time.sleep(1)  # noqa: ASYNC251
        with listener.accept()[0] as connection:
            # The node responds only after the loop has run the client's timer.
            for _ in range(20):
                await asyncio.sleep(0)
            connection.sendall(CASES["mocks"]["refuse"]["send"].encode())
            return await check

    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert asyncio.run(scenario(listener)).reason == "limit_exceeded"


def test_blocks_during_an_outage(new_client):
    with mock_node({"listen": False}) as (url, _):
        client = new_client(url)
        with client.reserve({"tokens": 1}) as reservation, client.permit() as permit:
            assert permit.unavailable and not reservation.settle(cost=1)
        with pytest.raises(RateLimited) as refused, new_client(url, fail_closed=True).permit(max_wait=3600):
            pytest.fail("the block ran")
        assert refused.value.decision.retry_after == 1


def test_a_restart_between_calls_costs_no_check(new_client, tmp_path):
    port = free_port()
    client = new_client(f"http://127.0.0.1:{port}")
    for _ in range(2):
        with single_node(tmp_path, port):
            assert [outcome(client), outcome(client)] == ["allowed", "refused"]


def test_the_local_node_is_paused_killed_and_restarted(tmp_path, caplog):
    policies = tmp_path / "policies.toml"
    # With the default fallback, a node on a busy machine could admit a check that no owner has seen.
    policies.write_text(ONCE_PER_USER + 'fallback = "deny"')
    with dev_cluster(policies, deadline_ms=500) as cluster:
        blocking, asynchronous = Client(cluster.urls, timeout=1.5), AsyncClient(cluster.urls, timeout=1.5)
        checks = [blocking.check, lambda key: asyncio.run(asynchronous.check(key))]
        key = {"user": "u"}
        wait_until(lambda: all(check(key).reason == "limit_exceeded" for check in checks))
        cluster.wait_for_replication()

        def calls(count):
            """For each client: how many calls were unavailable, and how many a node admitted."""
            runs = [[check(key) for _ in range(count)] for check in checks]
            wait_until(lambda: all(check(key).reason == "limit_exceeded" for check in checks))
            return [
                (sum(it.unavailable for it in run), sum(it.allowed and not it.unavailable for it in run))
                for run in runs
            ]

        def is_back(count):
            return lambda: caplog.text.count(f"{cluster.urls[0]} is back") >= count

        cluster.pause(0)
        assert calls(3) == [(0, 0)] * 2
        cluster.signal(0, signal.SIGCONT)
        wait_until(is_back(2))

        cluster.signal(0, signal.SIGKILL)
        wait_until(lambda: not is_listening(cluster.ports[0]))
        assert calls(3) == [(0, 0)] * 2

        with process([binary(), "node", "--config", cluster.nodes[0]["config"]]) as restarted:
            wait_until(is_back(4))
            assert calls(3) == [(0, 0)] * 2

            # Each call that waits for the timeout marks one node down.
            caplog.clear()
            cluster.nodes[0]["pid"] = restarted.pid
            for index in range(3):
                cluster.pause(index)
            client = Client(cluster.urls, timeout=0.3)
            assert all(it.allowed and it.unavailable for it in [client.check(key) for _ in range(100)])
            assert caplog.text.count("timed out") == 3
            assert "failing open" in caplog.text
