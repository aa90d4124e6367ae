"""Prints the remaining quota after one check over mutual TLS. Refused connections must raise."""

import sys

from tollgate_ratelimit import Client, RequestError

url, plain = sys.argv[1:3]
for client, cause in [
    (Client(plain, timeout=30), "requires TLS"),
    (Client(url, timeout=30, ca_file="ca.pem"), "certificate"),
]:
    try:
        sys.exit(f"failed open: {client.check({'ip': 'a'})}")
    except RequestError as error:
        assert cause in str(error), error

client = Client(url, timeout=30, ca_file="ca.pem", cert_file="caller.pem", key_file="caller.key")
print(client.check({"ip": "a"}).remaining)
