"""Generates the routes, crawlers' names and networks of large policies. The output is fixed."""

import ipaddress
import json
import random
import string

ROUTES, NAMES = 800, 700


def words(count: int, seed: int) -> list[str]:
    draw = random.Random(seed)
    return ["".join(draw.choices(string.ascii_lowercase, k=draw.randint(5, 12))) for _ in range(count)]


def routes() -> list[str]:
    """As in a REST API, most templates share a long prefix that has parameters."""
    prefixes = ["/repos/{owner}/{repo}"] * 3 + ["/orgs/{org}", "/users/{user}"]
    actions = words(7, seed=1)
    return [
        f"{prefixes[number % len(prefixes)]}/{resource}{rest}"
        for number, resource in enumerate(words(ROUTES // 10, seed=2))
        for rest in ("", "/{id}", "/{id:int}/*", *(f"/{{id}}/{action}" for action in actions))
    ]


def path_of(template: str) -> str:
    return "/".join("item" if part.startswith("{") else part for part in template.split("/"))


def by_route(limit: int) -> str:
    """A limit with every route in its match, its key and its tiers."""
    tiers = ", ".join(f'"{route}" = {limit}' for route in routes())
    return (
        f'[[limit]]\nname = "per-route"\nmatch.route = {json.dumps(routes())}\n'
        'key = ["ip", "route"]\nwindow = "1m"\n'
        f'limit = {{ by = "route", values = {{ {tiers} }}, default = 0 }}\n'
    )


def crawlers() -> str:
    """A limit that refuses any of the names in a user agent."""
    patterns = json.dumps([f"*{word.capitalize()}*" for word in words(NAMES, seed=3)])
    return (
        f'[[limit]]\nname = "crawlers"\nmatch."header.user-agent" = {patterns}\n'
        'limit = 0\nwindow = "1m"\n'
    )


def long_user_agent() -> str:
    """8 KB of words that start like the names, which is slower to search than other text."""
    return " ".join(word[:-1].capitalize() for word in words(NAMES, seed=3) * 2)[:8000]


def addresses(count: int, seed: int) -> str:
    """A blocklist of single public addresses."""
    numbers = random.Random(seed).sample(range(32 << 24, 96 << 24), count)
    return "".join(f"{ipaddress.IPv4Address(number)}\n" for number in numbers)
