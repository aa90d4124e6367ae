"""Fails if the OpenAPI document has lost something that the previous release's document has.

Usage: openapi_compatibility.py OLD NEW, two tollgate binaries.

Compares the names that a generated client uses: operations, parameters, statuses, response headers,
schemas, their properties and the values of enums. It does not compare types or constraints.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any
from urllib.request import urlopen

# The changelog has an upgrade step for this schema, which no operation used.
WITHDRAWN = re.compile(r"the schema Motion |Motion[ .]")


def document_of(binary: str) -> dict[str, Any]:
    command = [binary, "dev", "--nodes=1", "--base-port=0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dev:
        try:
            url = json.loads(dev.stdout.readline())["nodes"][0]["http"]
            with urlopen(f"{url}/openapi.json", timeout=30) as response:
                return json.load(response)
        finally:
            dev.terminate()


def facts(document: dict[str, Any]) -> Iterator[str]:
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            name = f"{method.upper()} {path}"
            yield f"{name} is the operation {operation.get('operationId')}"
            for parameter in operation.get("parameters", []):
                yield f"{name} takes {parameter['name']} in the {parameter['in']}"
            for status, response in operation["responses"].items():
                yield f"{name} can return {status}"
                yield from (f"{name} {status} has the header {it.lower()}" for it in response.get("headers", {}))
    schemas = document["components"]["schemas"]
    for name, schema in schemas.items():
        yield f"the schema {name} exists"
        yield from schema_facts(name, schema, schemas)


def schema_facts(name: str, schema: dict[str, Any], schemas: dict[str, Any]) -> Iterator[str]:
    """Follows references, so that a part of a schema may get a name of its own."""
    if "$ref" in schema:
        target = schema["$ref"].rpartition("/")[2]
        # Leaving the target out ends any cycle.
        others = {key: value for key, value in schemas.items() if key != target}
        yield from schema_facts(name, schemas.get(target, {}), others)
    yield from (f"{name} can be {json.dumps(value)}" for value in schema.get("enum", []))
    for key, member in schema.get("properties", {}).items():
        yield f"{name} has {key}"
        yield from schema_facts(f"{name}.{key}", member, schemas)
    parts = [it for key in ("allOf", "anyOf", "oneOf") for it in schema.get(key, [])]
    for part in [*parts, schema.get("items")]:
        if isinstance(part, dict):
            yield from schema_facts(name, part, schemas)


def main() -> bool:
    promised, offered = (set(facts(document_of(binary))) for binary in sys.argv[1:])
    promised = {fact for fact in promised if fact in offered or not WITHDRAWN.match(fact)}
    for fact in sorted(promised - offered):
        print(f"no longer true: {fact}")
    print(f"{len(promised & offered)} passed, {len(promised - offered)} failed")
    return not promised <= offered


if __name__ == "__main__":
    sys.exit(main())
