"""Calls the node at argv[1] through the client generated from its /openapi.json."""

import sys

from tollgate_client import Client
from tollgate_client import models as m
from tollgate_client.api.default import (
    get_v1_cluster,
    post_v1_acquire,
    post_v1_check,
    post_v1_checks,
    post_v1_refund,
    post_v1_release,
    post_v1_settle,
)

client = Client(sys.argv[1], timeout=30, httpx_args={"trust_env": False})


def call(endpoint, status=200, **arguments):
    response = endpoint.sync_detailed(client=client, **arguments)
    assert response.status_code == status, (arguments, response.content)
    return response.parsed


def inline(**fields):
    limit = m.Limit(name="a", limit=5, **fields)
    return m.Check(limit=limit, key=m.CheckKey.from_dict({"user": 42}))


by_policy = m.Check(attributes=m.CheckAttributes.from_dict({"ip": "192.0.2.1"}))
admitted = call(post_v1_check, body=by_policy)
assert call(post_v1_check, 429, body=by_policy).denied_by == ["per-ip"]
assert call(post_v1_refund, body=m.RefundById(id=admitted.id)).limits[0].used == 0

for check in [
    inline(window="1h"),
    inline(window="2h", slices=4, hard=True, fallback=m.Fallback.DENY),
    inline(algorithm=m.Algorithm.SLIDING_LOG, window="1h"),
    inline(algorithm=m.Algorithm.FIXED_WINDOW, window="1h"),
    inline(algorithm=m.Algorithm.FIXED_WINDOW, calendar=m.Calendar.DAY),
    inline(algorithm=m.Algorithm.TOKEN_BUCKET, window="1h", burst=5),
    inline(algorithm=m.Algorithm.LEAKY_BUCKET, window="1h", queue=4),
]:
    assert call(post_v1_check, body=check).remaining == 4, check

batch = call(post_v1_checks, body=m.Checks([inline(window="3h"), m.Check(policy="nope")]))
assert batch.results[1].error.status == 404
assert call(post_v1_settle, body=m.Settle(id=batch.results[0].id, cost=3)).limits[0].used == 3

permit = call(post_v1_acquire, body=inline(algorithm=m.Algorithm.CONCURRENCY, ttl="1h"))
assert call(post_v1_release, body=m.Release(permit.permit_id)).limits[0].used == 0
assert len(call(get_v1_cluster).members) == 1
