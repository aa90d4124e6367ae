"""The ordinary policy of the benchmarks, for nodes and as one Redis script.

Each of 10,000 customers has ten addresses, so a customer's name is an address without its last digit.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import compare
from compare import KEY, Server
from harness import fleet, servers


class Limit(NamedTuple):
    key: str
    units: int
    seconds: int | None
    """Of a sliding window, or None for a calendar month."""


LIMITS = {
    "address": Limit("ip", 20, 60),
    "rate": Limit("customer", 600, 60),
    "hourly": Limit("customer", 10_000, 3_600),
    "quota": Limit("customer", 1_000_000, None),
    "large": Limit("ip", compare.LIMIT, 60),
}
POLICY = ["address", "rate", "hourly", "quota"]
CUSTOMER = "10.YYY.YYY.YY"
# A larger cluster runs as a fleet, in which each node has its own address.
MAX_DEV_NODES = 5
# wrk gets the request as the parts before and after the address.
WRK_CUSTOMERS = f"""
local plain = request
function request()
  local text = plain()
  return (text:gsub("{CUSTOMER}", text:sub(#head + 1, #head + {len(CUSTOMER)}), 1))
end
"""
# A sliding window has two counters, and the previous one is weighted by its overlap. A real caller would pass the month.
REDIS_SCRIPT = """
local time = redis.call('TIME')
local now, keys, names = time[1] + time[2] / 1e6, {ip = KEYS[1], customer = KEYS[1]:sub(1, -2)}, {}
for i, limit in ipairs(limits) do
  local prefix, index = limit.name .. keys[limit.key] .. ':', limit.seconds and math.floor(now / limit.seconds) or 1
  names[2 * i - 1], names[2 * i] = prefix .. (index - 1), prefix .. index
end
local counts, remaining = redis.call('MGET', unpack(names)), math.huge
for i, limit in ipairs(limits) do
  local overlap = limit.seconds and 1 - now % limit.seconds / limit.seconds or 0
  remaining = math.min(remaining, limit.units - 1 - (counts[2 * i - 1] or 0) * overlap - (counts[2 * i] or 0))
end
if remaining < 0 then return redis.error_reply('refused') end
for i, limit in ipairs(limits) do
  if redis.call('INCR', names[2 * i]) == 1 then redis.call('EXPIRE', names[2 * i], 2 * (limit.seconds or 31 * 86400)) end
end
return math.floor(remaining)
"""


@dataclass
class Node(Server):
    script: str = compare.WRK_SCRIPT + WRK_CUSTOMERS

    def request_for(self, key: int) -> bytes:
        customer = super().request_for(key)[self.request.index(KEY) :][: len(CUSTOMER)]
        return super().request_for(key).replace(CUSTOMER.encode(), customer)


def policies(names: Sequence[str]) -> str:
    text = ""
    for name in names:
        key, units, seconds = LIMITS[name]
        period = f'window = "{seconds}s"' if seconds else 'algorithm = "fixed-window"\ncalendar = "month"'
        text += f'[[limit]]\nname = "{name}"\nkey = ["{key}"]\nlimit = {units}\n{period}\n'
    return text


@contextmanager
def nodes(binary: str, count: int, names: Sequence[str], cpus: int) -> Iterator[list[Server]]:
    request = compare.post("/v1/check", {"attributes": {"ip": KEY, "customer": CUSTOMER}})
    if count <= MAX_DEV_NODES:
        with servers.with_quota(binary, count, cpus, policies(names)) as cluster:
            yield [Node([node["pid"]], int(node["http"].rsplit(":")[-1]), request) for node in cluster["nodes"]]
        return
    with fleet.empty_fleet(binary, cpus, "[persistence]\n") as large:
        (large.folder / "policies.toml").write_text(policies(names))
        large.start(range(count))
        large.settle()
        yield [Node([it.process.pid], fleet.PORT, request, host=it.host) for it in large.members.values()]


@contextmanager
def redis(replicas: int, names: Sequence[str]) -> Iterator[list[Server]]:
    limits = ((name, *LIMITS[name]) for name in names)
    rows = (f"{{name = '{name}', key = '{key}', units = {units}, seconds = {span or 'nil'}}}" for name, key, units, span in limits)
    with compare.like_for_like(replicas, f"local limits = {{{', '.join(rows)}}}{REDIS_SCRIPT}", "") as server:
        yield [server]
