"""The service's limits. The fixture `tollgate` gives each test a real node with policies.toml and empty counters."""

import asyncio
import math

import anyio
import app
import pytest
from fastapi import HTTPException
from fastapi.testclient import TestClient

FREE = {"x-api-key": "key-acme"}
PRO = {"x-api-key": "key-globex"}


@pytest.fixture
def client(tollgate):
    with TestClient(app.app, raise_server_exceptions=False, client=("203.0.113.7", 50000)) as client:
        yield client


def statuses(client, count, path, headers):
    return [client.get(path, headers=headers).status_code for _ in range(count)]


def test_four_reports_spend_the_free_quota(client):
    assert statuses(client, 4, "/v1/reports/1", FREE) == [200] * 4
    refusal = client.get("/v1/items", headers=FREE)
    assert refusal.status_code == 429
    assert "monthly quota" in refusal.json()["message"]


def test_the_paid_plan_has_more(client):
    assert statuses(client, 30, "/v1/reports/1", PRO) == [200] * 30


@pytest.mark.parametrize(("path", "status"), [("/v1/reports/1", 500), ("/v1/reports/x", 422), ("/v1/typo", 404)])
def test_a_failed_call_costs_no_quota(client, monkeypatch, path, status):
    with monkeypatch.context() as patch:
        patch.setattr(app, "count_sales", lambda report_id: 1 / 0)
        assert statuses(client, 5, path, FREE) == [status] * 5
    assert statuses(client, 5, "/v1/reports/1", FREE) == [200] * 4 + [429]


@pytest.mark.parametrize("status", [400, 401, 403, 429])
def test_a_call_that_the_handler_rejects_costs_no_quota(client, monkeypatch, status):
    def reject(report_id):
        raise HTTPException(status)

    monkeypatch.setattr(app, "count_sales", reject)
    assert statuses(client, 1, "/v1/reports/1", FREE) == [status]
    assert client.get("/usage", headers=FREE).json()["used"] == 0


def test_a_call_that_times_out_costs_no_quota(client, monkeypatch):
    async def hang():
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(app, "TIMEOUT_SECONDS", 0.01)
        patch.setitem(app.app.dependency_overrides, app.require_account, hang)
        assert statuses(client, 1, "/v1/reports/1", FREE) == [504]
    assert client.get("/usage", headers=FREE).json()["used"] == 0


def test_the_timeout_ends_when_the_response_starts():
    async def respond_and_work(scope, receive, send):
        await send({"type": "http.response.start", "status": 200})
        deadlines.append(anyio.current_effective_deadline())

    deadlines = []
    asyncio.run(app.time_out(respond_and_work)({"type": "http"}, None, lambda _: asyncio.sleep(0)))
    assert deadlines == [math.inf]


def test_a_customer_without_a_quota_sees_no_limit(client, monkeypatch):
    async def identify(scope):
        return {}

    # Without a customer, no quota applies, as under an unlimited plan.
    monkeypatch.setattr(app, "identify", identify)
    assert client.get("/usage", headers=FREE).json()["limit"] is None


def test_the_dashboard_costs_no_quota_and_shows_a_spent_one(client):
    for used in [0, 25, 50, 75]:
        assert client.get("/usage", headers=FREE).json() == {"used": used, "limit": 100}
        assert statuses(client, 1, "/v1/reports/1", FREE) == [200]
    # The last of these takes the last unit of `rate`.
    for _ in range(12):
        assert client.get("/usage", headers=FREE).json() == {"used": 100, "limit": 100}
    assert statuses(client, 1, "/usage", {}) == [401]


def test_probes_are_never_refused(client):
    assert statuses(client, 61, "/healthz/more", {}) == [404] * 60 + [429]
    assert statuses(client, 61, "/healthz", {}) == [200] * 61


def test_a_redirect_to_a_report_costs_one_report(client):
    assert statuses(client, 5, "/v1/reports/1/", FREE) == [200] * 4 + [429]


def test_failed_calls_count_towards_the_rate(client):
    assert statuses(client, 21, "/v1/reports/x", FREE) == [422] * 20 + [429]


def test_invented_keys_share_the_limit_of_their_address(client):
    responses = [client.get("/v1/items", headers={"x-api-key": f"guess-{number}"}) for number in range(61)]
    assert [response.status_code for response in responses] == [401] * 60 + [429]
    assert statuses(client, 1, "/v1/items", FREE) == [200]


def test_five_wrong_passwords_ban_only_the_login(client):
    def log_in(password):
        return client.post("/login", json={"customer": "acme", "password": password}).status_code

    assert [log_in("acme-password") for _ in range(6)] == [200] * 6
    assert [log_in("guess") for _ in range(5)] == [401] * 5
    assert log_in("acme-password") == 429
    assert statuses(client, 1, "/v1/items", FREE) == [200]
