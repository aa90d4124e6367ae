"""Calls three nodes with grpcio and Envoy's generated messages. The first requires mutual TLS and a token."""

import sys
from collections.abc import Callable
from pathlib import Path

import grpc
from envoy.service.ratelimit.v3.rls_pb2 import RateLimitRequest, RateLimitResponse
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

SERVICE = "envoy.service.ratelimit.v3.RateLimitService"


def method(channel: grpc.Channel) -> grpc.UnaryUnaryMultiCallable:
    return channel.unary_unary(
        f"/{SERVICE}/ShouldRateLimit",
        RateLimitRequest.SerializeToString,
        RateLimitResponse.FromString,
    )


def request(user: str, **fields: object) -> RateLimitRequest:
    descriptor = {"entries": [{"key": "user", "value": user}], **fields}
    return RateLimitRequest(domain="site", descriptors=[descriptor])


def error(call: Callable[..., object], message: object, **options: object) -> str:
    try:
        call(message, timeout=60, **options)
    except grpc.RpcError as failure:
        return failure.code().name
    return "OK"


def check_counting(channels: list[grpc.Channel]) -> None:
    options = {
        "timeout": 60,
        "metadata": [("authorization", f"Bearer {Path('token').read_text()}")],
    }
    calls = [
        method(channel).future(request("a"), **options) for channel in channels * 100
    ]
    codes = [call.result().overall_code for call in calls]
    assert codes.count(RateLimitResponse.OK) == 10
    assert codes.count(RateLimitResponse.OVER_LIMIT) == 290

    call = method(channels[0])
    response = call(request("b", hits_addend={"value": 0}), **options)
    assert response.statuses[0].limit_remaining == 10
    assert response.statuses[0].current_limit.name == "per-user"
    assert response.statuses[0].current_limit.unit == RateLimitResponse.RateLimit.YEAR
    assert response.dynamic_metadata["metadata"]["route"]["weight"] == 1

    override = request("c" * 500_000, limit={"requests_per_unit": 7, "unit": "MINUTE"})
    override.hits_addend = 3
    status = call(override, **options).statuses[0]
    assert status.limit_remaining == 4
    assert 1 <= status.duration_until_reset.seconds <= 60


def check_errors(secure: grpc.Channel, plain: grpc.Channel) -> None:
    call = method(plain)
    assert error(method(secure), request("d")) == "UNAUTHENTICATED"
    assert error(call, RateLimitRequest()) == "INVALID_ARGUMENT"
    assert error(call, request("d" * (2 << 20))) == "RESOURCE_EXHAUSTED"
    assert (
        error(call, request("d" * 999), compression=grpc.Compression.Gzip)
        == "UNIMPLEMENTED"
    )
    assert error(plain.unary_unary(f"/{SERVICE}/Other"), b"") == "UNIMPLEMENTED"
    assert call(request("d"), timeout=60).statuses[0].limit_remaining == 9


def check_health(health: HealthStub) -> None:
    for name in ("", "ratelimit", SERVICE):
        query = HealthCheckRequest(service=name)
        assert health.Check(query, timeout=60).status == HealthCheckResponse.SERVING
        assert (
            next(health.Watch(query, timeout=60)).status == HealthCheckResponse.SERVING
        )
    assert error(health.Check, HealthCheckRequest(service="other")) == "NOT_FOUND"


def main() -> None:
    direct = [("grpc.enable_http_proxy", 0)]
    files = [Path(name).read_bytes() for name in ("ca.pem", "caller.key", "caller.pem")]
    secure = grpc.secure_channel(
        f"ipv4:{sys.argv[1]}", grpc.ssl_channel_credentials(*files), direct
    )
    plain = [
        grpc.insecure_channel(f"ipv4:{address}", direct) for address in sys.argv[2:]
    ]
    # The default authority is the percent-encoded path, which is not a valid host.
    unix = grpc.insecure_channel(
        f"unix:{Path('grpc.sock').resolve()}", [("grpc.default_authority", "localhost")]
    )
    check_health(HealthStub(unix))
    check_counting([secure, *plain])
    check_errors(secure, plain[0])
    check_health(HealthStub(secure))


if __name__ == "__main__":
    main()
