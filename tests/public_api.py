"""Fails if a public Rust item of the previous release is missing or has changed.

Usage: public_api.py OLD NEW, two directories of rustdoc JSON from one toolchain.

Compares paths, signatures, constness, trait implementations (auto traits included), and the member
lists of exhaustive structs, enums and traits. Types inside signatures are compared by name.
"""

import json
import sys
from pathlib import Path

UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq"}
# Compatible signature changes. serve_stream takes any Limiter, and every Checker is a Limiter.
GENERALISED = {"::tollgate_api::serve_stream"}


def canonical(node):
    """Drops what cannot affect a caller: item ids, import paths and parameter names."""
    if isinstance(node, list):
        return [canonical(child) for child in node]
    if not isinstance(node, dict):
        return node
    ignored = {"id", "const", "is_const", "has_body"}
    result = {key: canonical(value) for key, value in node.items() if key not in ignored}
    if "path" in result:
        result["path"] = result["path"].split("::")[-1]
    if "is_c_variadic" in result:
        result["inputs"] = [kind for _name, kind in result["inputs"]]
    return result


def facts(index, item_id, parent, name=None):
    """Yields (path, property) for everything that callers may rely on in an item."""
    item = index.get(str(item_id))
    if item is None:
        yield f"{parent}::{name}", "exists"
        return
    [(kind, body)] = item["inner"].items()
    if kind == "use":
        yield from facts(index, body["id"], parent, body["name"])
        return
    if kind == "impl":
        trait = canonical(body["trait"])
        if trait is None:
            for child in body["items"]:
                yield from facts(index, child, parent)
        elif not (body["blanket_impl"] or body["is_negative"] or trait["path"] in UNSTABLE_TRAITS):
            yield parent, f"implements {trait}"
        return

    path = f"{parent}::{name or item['name']}"
    yield path, "exists"
    children, closed = [], None
    if kind == "module":
        children = body["items"]
    elif kind == "enum":
        children = closed = body["variants"]
    elif kind == "trait":
        children = body["items"]
        closed = [it for it in children if not index[str(it)]["inner"].get("function", {}).get("has_body")]
        yield path, f"bounds {canonical(body['bounds'])}, dyn {body['is_dyn_compatible']}"
    elif kind in ("struct", "variant"):
        [shape] = body["kind"].values() if isinstance(body["kind"], dict) else [[]]
        if isinstance(shape, dict):
            shape = shape["fields"] + [None] * shape["has_stripped_fields"]
        children = [it for it in shape if it is not None]
        closed = children if children == shape else None
    elif path not in GENERALISED:
        yield path, f"{kind} {canonical(body)}"
        if kind == "function" and body["header"]["is_const"]:
            yield path, "is const"
    if kind in ("struct", "enum", "trait"):
        yield path, f"{kind} {canonical(body['generics'])}"
    if closed is not None and "non_exhaustive" not in item["attrs"]:
        yield path, f"has exactly {sorted(index[str(it)]['name'] for it in closed)}"
    for child in children + body.get("impls", []):
        yield from facts(index, child, path)


def load(directory):
    crates = [json.loads(file.read_text()) for file in Path(directory).glob("*.json")]
    assert crates, f"no rustdoc JSON in {directory}"
    return {fact for crate in crates for fact in facts(crate["index"], crate["root"], "")}


old, new = map(load, sys.argv[1:])
for path, fact in sorted(old - new):
    print(f"{path}: no longer true: {fact[:200]}")
print(f"{len(old & new)} passed, {len(old - new)} failed")
sys.exit(bool(old - new))
