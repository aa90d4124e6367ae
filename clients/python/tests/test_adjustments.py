"""Adjustments are repeated after a brief fault, and take effect once."""

import pytest
from cluster import wait_until
from test_client import ONE_PERMIT, hourly

from tollgate_ratelimit import RequestError

LIMIT = hourly(100)


@pytest.mark.parametrize("fault", ["503", "502", "reset", "lose"])
def test_a_brief_fault(fault, relay, new_client, unique):
    client, key = new_client(relay.url), {"user": unique}
    with client.reserve(key, limit=LIMIT, cost=50) as reservation:
        relay.faults = [fault] * 2
        assert reservation.settle(cost=40)
    decision = client.check(key, limit=LIMIT, cost=10)
    relay.faults = [fault]
    assert client.refund(decision)
    assert client.check(key, limit=LIMIT).remaining == 59
    for _ in range(2):
        with client.permit(key, limit=ONE_PERMIT):
            relay.faults = [fault]


@pytest.mark.parametrize(("fault", "options"), [("503", {}), ("lose", {}), ("hang", {"timeout": 1.5})])
def test_the_next_node(fault, options, relay, cluster, new_client, unique):
    direct, key = new_client(cluster.urls), {"user": unique}
    decisions = [direct.check(key, limit=LIMIT, cost=10) for _ in range(2)]
    relay.fault = fault
    assert new_client([relay.url, *cluster.urls[1:]], **options).refund(decisions[0])
    assert direct.check(key, limit=LIMIT).remaining == 89


def test_the_program_repeats_after_a_false_result(relay, new_client, unique):
    client, key = new_client(relay.url), {"user": unique}
    with client.reserve(key, limit=LIMIT, cost=50) as reservation:
        relay.fault = "lose"
        assert not reservation.settle(cost=40)
        relay.fault = None
        with pytest.raises(RequestError, match="409"):
            reservation.settle(cost=30)
        assert reservation.settle(cost=40)
    assert client.check(key, limit=LIMIT).remaining == 59


def test_a_second_adjustment_is_an_error_even_after_a_lost_response(relay, new_client, unique):
    with new_client(relay.url).reserve({"user": unique}, limit=LIMIT, cost=50) as reservation:
        assert reservation.settle(cost=40)
        relay.faults = ["lose"]
        with pytest.raises(RequestError, match="409"):
            reservation.refund()


def test_a_response_that_never_arrives_from_a_live_node(relay, new_client, unique):
    decision = new_client(relay.url).check({"user": unique}, limit=LIMIT)
    relay.faults = ["hold"]
    assert new_client(relay.url, timeout=1.5).refund(decision)


def test_a_node_that_is_back_but_still_marked_down(relay, new_client, unique):
    client, key = new_client(relay.url), {"user": unique}
    with client.permit(key, limit=ONE_PERMIT):
        relay.fault = "down"
        assert client.check(key, limit=LIMIT).unavailable
        probes = relay.probes
        wait_until(lambda: relay.probes > probes)
        relay.fault = None
    assert relay.calls[-1].startswith(b"POST /v1/release")
