"""Prints how many of 21 checks a node admits. .ci/packages runs it with an installed client."""

import sys

from tollgate_ratelimit import Client

client = Client(sys.argv[1], timeout=10)
print(sum(client.check({"ip": "203.0.113.7"}).allowed for _ in range(21)))
