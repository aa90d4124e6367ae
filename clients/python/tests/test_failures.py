"""Failover and failing open: the shared cases against mocks, and real nodes that are killed, paused and restarted."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress

import pytest
from cluster import (
    CASES,
    ONCE_PER_USER,
    PACKAGE,
    PATIENCE,
    binary,
    dev_cluster,
    free_port,
    is_listening,
    process,
    send,
    single_node,
    wait_until,
)
from mock_node import mock_node, start_case
from test_middleware import call_asgi, call_wsgi

from tollgate_ratelimit import (
    AsyncClient,
    Client,
    RateLimited,
    RequestError,
    __version__,
    _connection,
    _endpoint,
    _tally,
    unchecked_requests,
)


def outcome(client, **options):
    try:
        decision = client.check({"user": "u"}, **options)
    except RequestError:
        return "error"
    if decision.unavailable:
        assert decision.degraded and decision.reason == "unavailable"
        return "failed_open" if decision.allowed else "failed_closed"
    if decision.reason == "overloaded":
        return "overloaded"
    return "allowed" if decision.allowed else "refused"


def outcome_of_request(client, **_):
    before = unchecked_requests()
    status, _, body = call_wsgi({}, client) if isinstance(client, Client) else call_asgi(client._target)
    if status[:3] == "200":
        return "failed_open" if unchecked_requests() > before else "allowed"
    return {
        ("429", None): "refused",
        ("503", "temporarily_undecided"): "failed_closed",
        ("503", "overloaded"): "overloaded",
        ("400", "invalid_request"): "invalid",
        ("431", "invalid_request"): "invalid",
    }[status[:3], json.loads(body)["error"]]


def adjust(client: Client, name: str) -> None:
    opening = client.permit if name == "release" else client.reserve
    with suppress(RequestError), opening({"user": "u"}) as lease:
        if name == "refund":
            lease.refund()
        elif name == "settle":
            lease.settle(cost=2)


@pytest.mark.parametrize("case", CASES["failures"], ids=lambda case: case["name"])
def test_shared_case(case, new_client, caplog, tmp_path):
    token_file, before = tmp_path / "token" if "tokens" in case else None, unchecked_requests()
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        case = start_case(case, stack)
        if token_file:
            token_file.write_text(case["tokens"][0])
        options = {"fail_closed": case.get("fail_closed", False), "token_file": token_file}
        client = new_client(case["urls"], case["timeout_ms"] / 1000, **options)
        if token_file:
            token_file.write_text(case["tokens"][1])
        # An event loop cannot run in two threads, so other checks use a blocking client with the same state.
        twin = Client()
        twin._calls = client._calls
        if "adjust" in case:
            pool.submit(adjust, client, case["adjust"]).result()
            caplog.clear()
        if case.get("retried"):
            assert send(int(case["retried"].rpartition(":")[2]))[2] == b"ok"
        if case.get("closes"):
            pool.submit(client.close if isinstance(client, Client) else client.aclose).result()
        for expected in case["outcomes"]:
            ask = outcome_of_request if case.get("middleware") else outcome
            check = pool.submit(ask, client, max_wait=case.get("max_wait_ms", 0) / 1000 or None)
            while case.get("meanwhile") and wait([check], 0.05).not_done:
                twin.check(policy="meanwhile")
            assert check.result() == expected
        assert send(int(case["verdict"].rpartition(":")[2]))[2] == b"ok"
        assert unchecked_requests() - before == case["outcomes"].count("failed_open")
        _tally.flush_all()
        errors = [record.message for record in caplog.records if record.levelname == "ERROR"]
        assert any("is unavailable" in it for it in errors) == any(it.startswith("failed") for it in case["outcomes"])


def test_a_frozen_clock_hangs_no_call():
    with mock_node(CASES["mocks"]["dead"]) as (url, _):
        subprocess.run([sys.executable, PACKAGE / "tests/frozen_clock.py", url], check=True, timeout=PATIENCE)


@pytest.mark.parametrize(("urls", "addresses"), [(200, 1), (1, 200)])
def test_each_node_has_the_whole_timeout_for_its_handshake(urls, addresses, monkeypatch, caplog):
    def slow_handshake(connection):
        while time.monotonic() < connection.sent_at + 0.3:
            yield _connection.WRITABLE

    monkeypatch.setattr(_connection.Connection, "handshake", slow_handshake)
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *host, find=socket.getaddrinfo, **kind: find(*host, **kind) * addresses
    )
    with mock_node({**CASES["mocks"]["refuse"], "ready": 200}) as (url, _):
        assert outcome(Client([url] * urls, timeout=30)) == "refused" and not caplog.text


def test_unreachable_nodes_are_probed_together(new_client, monkeypatch):
    """One after another, they would outlast the check, which would then be refused."""
    monkeypatch.setattr(_connection.Connection, "handshake", lambda _: (_connection.READABLE for _ in iter(int, 1)))
    with mock_node(CASES["mocks"]["hang"]) as (url, _):
        client = new_client([url] * 12, timeout=1)
        assert outcome(client) == "failed_open"
        client._calls.transport.close()


def test_a_slow_connection_after_a_stall_does_not_fail_open(new_client, monkeypatch):
    """In a flood, a node that resumes has a full queue of connections."""
    connect, attempts = _endpoint.Endpoint.connect, []

    def drop_second(endpoint, *arguments, **options):
        attempts.append(endpoint)
        if len(attempts) == 2:
            raise TimeoutError("timed out")
        return connect(endpoint, *arguments, **options)

    monkeypatch.setattr(_endpoint.Endpoint, "connect", drop_second)
    resumed = {**CASES["mocks"]["resumed_and_closes"], "stall_ms": PATIENCE * 1000, "ready": 200}
    with mock_node(resumed) as (url, received):
        assert outcome(new_client(url)) == "refused" and len(received) == 2


def test_a_call_names_the_package_and_asks_for_withdrawal(new_client):
    with mock_node(CASES["mocks"]["admit"]) as (url, received):
        new_client(url).check()
        assert f"user-agent: tollgate-python/{__version__}\r\ntollgate-withdraw: if-direct\r\n".encode() in received[0]


def test_synchronous_workers_wait_two_timeouts_at_most_for_a_slow_node(monkeypatch):
    """The node would refuse, so an admission shows that its worker did not wait for the response."""
    monkeypatch.setattr("tollgate_ratelimit._node._REST", PATIENCE)
    slow = {**CASES["mocks"]["withdraws_and_refuses"], "delay_ms": 3000}
    with mock_node(slow) as (url, received), ThreadPoolExecutor(8) as pool:
        clients = [Client(url) for _ in range(8)]
        for _ in range(3):
            assert list(pool.map(outcome_of_request, clients)) == ["failed_open"] * 8
        # Each worker sends its first check twice, and the node then rests.
        assert 8 <= len(received) <= 16
        for client in clients:
            client.close()


@pytest.mark.parametrize(
    ("backlog", "has_next", "third"), [(0, True, "allowed"), (9, True, "refused"), (0, False, "refused")]
)
def test_two_late_checks_make_a_client_prefer_the_next_node(new_client, backlog, has_next, third):
    slow = {**CASES["mocks"]["withdraws_and_refuses"], "delay_ms": 1000, "backlog": backlog}
    with mock_node(slow) as (first, _), mock_node(CASES["mocks"]["admit"]) as (second, _):
        client = new_client([first, second if has_next else f"http://127.0.0.1:{free_port()}"], timeout=3)
        assert [outcome(client) for _ in range(3)] == ["refused", "refused", third]


def test_a_node_that_has_rested_gets_checks_again(new_client):
    behaviour = dict(CASES["mocks"]["withdraws_but_loses"])
    with mock_node(behaviour) as (url, _):
        client = new_client(url, timeout=0.5)
        assert outcome(client) == "failed_open"
        behaviour.update(CASES["mocks"]["withdraws_and_refuses"])
        wait_until(lambda: outcome(client) == "refused")


def test_a_backlog_ends_a_rest(monkeypatch):
    monkeypatch.setattr("tollgate_ratelimit._node._REST", 10 * PATIENCE)
    behaviour = dict(CASES["mocks"]["withdraws_but_loses"])
    with mock_node(behaviour) as (url, _):
        client = Client(url)
        assert outcome(client) == "failed_open"
        behaviour.update(CASES["mocks"]["withdraws_and_refuses"], backlog=9)
        wait_until(lambda: outcome(client) == "refused")


def unavailable(detail):
    body = f'{{"detail":"{detail}"}}'
    return f"HTTP/1.1 503 Service Unavailable\r\ncontent-length: {len(body)}\r\n\r\n{body}"


def test_an_exhausted_request_budget_does_not_fail_open(new_client):
    behaviour = {"send": unavailable("too many large requests"), "drop_next": True}
    with mock_node(behaviour) as (url, _):
        client = new_client(url)
        assert client.check(dict.fromkeys("abcde", "x" * 1000)).reason == "overloaded"
        behaviour.update(CASES["mocks"]["refuse"])
        assert outcome(client) == "refused"


@pytest.mark.parametrize(
    ("failure", "cause"),
    [({"send": unavailable("a counter is missing")}, "a counter is missing"), ({"send": "", "close": True}, "be lost")],
    ids=["503", "outage"],
)
def test_every_failed_adjustment_is_logged(failure, cause, new_client, caplog, monkeypatch):
    monkeypatch.setattr("tollgate_ratelimit._adjuster.MAX_QUEUED", 0)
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

        with process([binary(), "node", "--dev", "--config", cluster.nodes[0]["config"]]) as restarted:
            wait_until(is_back(4))
            assert calls(3) == [(0, 0)] * 2

            # Each call that waits for the timeout marks one node down.
            caplog.clear()
            cluster.nodes[0]["pid"] = restarted.pid
            for index in range(3):
                cluster.pause(index)
            client = Client(cluster.urls, timeout=0.3)
            assert all(it.allowed and it.unavailable for it in [client.check(key) for _ in range(100)])
            assert caplog.text.count("is down: timed out") == 3
            wait_until(lambda: "failing open" in caplog.text)
