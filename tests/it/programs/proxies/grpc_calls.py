"""Serves gRPC on the first address, calls it through the proxy at the second, and prints each result."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc


def place(request, context):
    if request == b"2":
        context.abort(grpc.StatusCode.UNAVAILABLE, "closed")
    return b"order " + request


service, proxy = sys.argv[1:]
methods = {"Place": grpc.unary_unary_rpc_method_handler(place)}
server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("shop.Orders", methods)])
server.add_insecure_port(service)
server.start()
with grpc.insecure_channel(proxy, [("grpc.enable_http_proxy", 0)]) as channel:
    call = channel.unary_unary("/shop.Orders/Place")
    for number, key in enumerate("aaab", 1):
        try:
            print(call(b"%d" % number, metadata=[("x-api-key", key)], timeout=60).decode())
        except grpc.RpcError as error:
            wait = int(dict(error.trailing_metadata()).get("retry-after", 0))
            print(f"{error.code().name}: {error.details()}" + (", retry later" if wait else ""))
server.stop(None)
