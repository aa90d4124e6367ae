"""Scenarios for redis-py. Usage: client.py SCENARIO ARGUMENT..."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

OPTIONS = {"socket_timeout": 60, "retry": Retry(NoBackoff(), 0)}


def shared_count(*addresses: str) -> None:
    clients = [
        redis.Redis.from_url(f"redis://{address}", protocol=protocol, client_name="test", **OPTIONS)
        for address in addresses
        for protocol in (2, 3)
    ]
    # Binary keys with different owners. Each has its own capacity, which identifies its replies.
    capacities, used = range(100, 130), 0
    for client in clients:
        assert client.info()["redis_mode"] == "standalone"
        assert client.info("replication") == {"role": "master"}
        commands = client.command()
        assert (commands["cl.throttle"]["arity"], len(commands)) == (-5, client.command_count())
        for transaction in (False, True):
            pipeline, expected = client.pipeline(transaction=transaction), []
            for quantity in (3, -1, 0, 1):
                used += quantity
                for capacity in capacities:
                    key = bytes([255, 13, 10, capacity])
                    pipeline.execute_command("CL.THROTTLE", key, capacity - 1, 1, 86400, quantity).ping()
                    expected.append([0, capacity, capacity - used, -1])
            replies = pipeline.execute()
            assert [reply[:4] for reply in replies[::2]] == expected, replies

    with ThreadPoolExecutor(len(clients)) as pool:
        admitted = sum(pool.map(flood, clients))
    assert admitted == 5000, admitted


def flood(client: redis.Redis) -> int:
    pipeline = client.pipeline(transaction=False)
    for _ in range(2500):
        pipeline.execute_command("CL.THROTTLE", "flooded", 4999, 1, 86400)
    return sum(reply[0] == 0 for reply in pipeline.execute())


def transcript(path: str, protocol: int, password: str | None) -> list[object]:
    """The replies to connection commands, with errors reduced to their exception type."""
    connection = redis.UnixDomainSocketConnection(path, protocol=protocol, password=password, **OPTIONS)
    script = (
        "PING;ping a;PING a b;ECHO a;ECHO;SELECT 0;SELECT 99;HELLO 4;CLIENT GETNAME;CLIENT SETNAME n;"
        "CLIENT GETNAME;CLIENT SETNAME é;CLIENT NOPE;COMMAND INFO nope;INFO nope;EXEC;DISCARD;MULTI;EXEC;"
        "MULTI;PING;MULTI;SELECT 0;EXEC;MULTI;ECHO;PING;EXEC;MULTI;PING;DISCARD;AUTH wrong;PING;QUIT"
    )
    replies = []
    for command in script.split(";") if password else ["PING"]:
        try:
            connection.send_command(*command.split())
            replies.append(connection.read_response())
        except redis.RedisError as error:
            replies.append(type(error))
    return replies


def beside_redis(token: str) -> None:
    command = ["redis-server", "--port", "0", "--unixsocket", "redis.sock", "--requirepass", token]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert any("ready to accept" in line.lower() for line in server.stdout)
            for protocol in (2, 3):
                for password in (token, "wrong", None):
                    ours, theirs = (transcript(f"{name}.sock", protocol, password) for name in ("tollgate", "redis"))
                    assert ours == theirs, (protocol, password, ours, theirs)
                    assert ours[0] == (b"PONG" if password == token else redis.AuthenticationError), ours
        finally:
            server.kill()


globals()[sys.argv[1]](*sys.argv[2:])
