"""Fails if a public Rust item of an earlier release is missing or has changed.

Usage: public_api.py DIRECTORY [--write], with the rustdoc JSON of this checkout.

public_api.txt lists the facts about the last release's items, which include those of all earlier releases. Its first
line names rustdoc's format, and each other line has a path, a tab and a fact.
`--write` replaces the list. It depends on rustdoc's format, so for a toolchain with another format, write it
again from the last release's commit.

Compares paths, signatures, constness, trait implementations (auto traits included), and the member
lists of exhaustive structs, enums and traits.

An item may move or be renamed if its old path still leads to it, through a re-export or through a type
alias that passes on its generic parameters. Signatures may then use either name. An alias cannot be
called as a constructor, and `use Alias::Variant` does not compile. So an enum, a unit struct or a tuple
struct with public fields needs a re-export.

Rustdoc leaves out `#[doc(hidden)]` items, so they are outside the promise and may change. Hiding an item
that a release documents counts as removing it. Deprecated items are hidden only without
`--cfg released_api`, so they stay in the promise.
"""

import argparse
import json
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq"}
RELEASED = Path(__file__).with_suffix(".txt")
PATH = re.compile(r"\w+(?:::\w+)+")
TYPE_KINDS = {"struct", "enum", "union", "trait", "type_alias"}
Fact = tuple[str, str]


class Crate:
    """The rustdoc JSON of one crate. Item ids are local to it."""

    def __init__(self, file):
        document = json.loads(file.read_text())
        self.index, self.paths = document["index"], document["paths"]
        self.format = document["format_version"]
        self.root = Item(self, str(document["root"]))


@dataclass(frozen=True)
class Item:
    """An entry in the index of a crate."""

    crate: Crate
    id: str

    def __getitem__(self, key):
        return self.crate.index[self.id][key]

    @property
    def kind(self):
        return next(iter(self["inner"]))

    @property
    def body(self):
        return self["inner"][self.kind]

    def children(self, ids):
        return [Item(self.crate, str(it)) for it in ids if str(it) in self.crate.index]


class Release:
    """The crates of one release, with references between them resolved."""

    def __init__(self, directory):
        self.crates = [Crate(file) for file in sorted(Path(directory).glob("*.json"))]
        assert self.crates, f"no rustdoc JSON in {directory}"
        self.definitions = {
            (entry["kind"], *entry["path"]): Item(crate, item_id)
            for crate in self.crates
            for item_id, entry in crate.paths.items()
            if entry["crate_id"] == 0 and item_id in crate.index
        }
        self.exports = [it for crate in self.crates for it in self.walk(crate.root["name"], crate.root)]
        self.types = {
            path: self.unalias(item) for path, item in self.exports if item and item.kind in TYPE_KINDS
        }
        # The name of each type in signatures: its shortest public path, not counting aliases.
        self.names = {}
        for path, item in sorted(self.exports, key=lambda it: (it[0].count("::"), it[0])):
            if item and self.types.get(path) == item:
                self.names.setdefault(item, path)
        for path, item in self.types.items():
            self.names.setdefault(item, path)

    def translate(self, text: str) -> str:
        """Replaces each path of a type with that type's name in this release."""
        return PATH.sub(lambda path: self.names.get(self.types.get(path[0]), path[0]), text)

    def resolve(self, crate, item_id):
        """Returns the item that an id refers to, or None if it belongs to a third party."""
        item_id = str(item_id)
        if item_id in crate.index and crate.index[item_id]["crate_id"] == 0:
            return Item(crate, item_id)
        entry = crate.paths.get(item_id)
        return entry and self.definitions.get((entry["kind"], *entry["path"]))

    def walk(self, path, item):
        """Yields (path, item) for an item and, if it is a module, for everything that it exports."""
        yield path, item
        if item and item.kind == "module":
            for name, member in self.members(item):
                yield from self.walk(f"{path}::{name}", member)

    def members(self, parent):
        """Yields (name, item) for the members of a module or enum, following re-exports."""
        for child in parent.children(parent.body["variants" if parent.kind == "enum" else "items"]):
            if child.kind != "use":
                yield child["name"], child
                continue
            target = self.resolve(child.crate, child.body["id"])
            if target and child.body["is_glob"]:
                yield from self.members(target)
            else:
                yield child.body["name"], target

    def unalias(self, item):
        """Follows type aliases that only rename a type."""
        if item.kind != "type_alias" or "resolved_path" not in item.body["type"]:
            return item
        reference = item.body["type"]["resolved_path"]
        target = self.resolve(item.crate, reference["id"])
        if target is None:
            return item
        parameters = [it["name"] for it in item.body["generics"]["params"]]
        arguments = reference["args"]["angle_bracketed"]["args"] if reference["args"] else []
        if list(map(argument_name, arguments)) != parameters or self.defaults(item) != self.defaults(target):
            return item
        return self.unalias(target)

    def defaults(self, item):
        """Returns the default, or None, of each generic parameter of a type."""
        kinds = [kind for it in item.body["generics"]["params"] for kind in it["kind"].values()]
        return [self.canonical(item.crate, kind.get("default"), lambda it: it) for kind in kinds]

    def canonical(self, crate, node, name=None):
        """Drops what cannot affect a caller: item ids, the spelling of paths and parameter names."""
        if isinstance(node, list):
            return [self.canonical(crate, child, name) for child in node]
        if not isinstance(node, dict):
            return node
        ignored = {"id", "const", "is_const", "has_body"}
        if isinstance(node.get("kind"), dict) and node["kind"].get("type", {}).get("is_synthetic"):
            # The parameter behind an `impl Trait` argument is named by its source text.
            ignored.add("name")
        if "is_c_variadic" in node:
            node = node | {"inputs": [kind for _name, kind in node["inputs"]]}
        result = {key: self.canonical(crate, value, name) for key, value in node.items() if key not in ignored}
        if "path" in node:
            item = self.resolve(crate, node["id"])
            known = item and (name or self.names.get)(self.unalias(item))
            # Third-party types are compared by their last segment.
            result["path"] = known or node["path"].split("::")[-1]
        return {key: value for key, value in result.items() if value}

    def facts(self):
        """Returns (path, property) for everything that callers may rely on."""
        facts = set()
        for path, item in self.exports:
            facts.update(self.item_facts(path, item) if item else [(path, "exists")])
        for crate in self.crates:
            for item in crate.root.children(crate.index):
                if item.kind == "impl" and item["crate_id"] == 0:
                    facts.update(self.trait_facts(item))
        return facts

    def item_facts(self, path, exported):
        yield path, "exists"
        item = self.unalias(exported)
        kind, body = item.kind, item.body

        def canonical(node):
            return self.canonical(item.crate, node)

        # `closed` lists the members that callers must name in full, in a literal, a match or an impl.
        children, closed = [], None
        exhaustive = "non_exhaustive" not in item["attrs"]
        if kind == "enum":
            children = item.children(body["variants"])
            closed = None if body["has_stripped_variants"] else children
            if item == exported:
                yield path, "has variants that can be imported"
        elif kind == "trait":
            children = item.children(body["items"])
            closed = [it for it in children if not it.body.get("has_body")]
            yield path, f"bounds {canonical(body['bounds'])}, dyn {body['is_dyn_compatible']}"
        elif kind in ("struct", "variant"):
            shape, fields = shape_and_fields(body)
            children = item.children(fields)
            closed = children if len(children) == len(fields) else None
            if shape != "braced" and closed is not None and exhaustive and item == exported:
                yield path, f"is a {shape} constructor"
        elif kind != "module":
            yield path, f"{kind} {canonical(body)}"
            if kind == "function" and body["header"]["is_const"]:
                yield path, "is const"

        if kind in ("struct", "enum", "trait"):
            yield path, f"{kind} {self.names[item]} {canonical(body['generics'])}"
        if closed is not None and exhaustive:
            yield path, f"has exactly {sorted(it['name'] for it in closed)}"
        if kind in ("struct", "enum"):
            inherent = [it for it in item.children(body["impls"]) if it.body["trait"] is None]
            children = children + [child for it in inherent for child in it.children(it.body["items"])]
        for child in children:
            yield from self.item_facts(f"{path}::{child['name']}", child)

    def trait_facts(self, impl):
        """Yields the facts of one impl, which need not be in the crate of the implementing type."""
        body = impl.body
        if body["trait"] is None or body["blanket_impl"] or body["is_negative"]:
            return
        trait, implementor = self.canonical(impl.crate, [body["trait"], body["for"]])
        if trait["path"] in UNSTABLE_TRAITS:
            return
        path = implementor.get("resolved_path", {}).get("path") or str(implementor)
        yield path, f"implements {trait}"
        for child in impl.children(body["items"]):
            if child.kind == "assoc_type":
                yield path, f"implements {trait} with {child['name']} = {self.canonical(impl.crate, child.body['type'])}"


def argument_name(argument):
    """Returns the name of the parameter that a generic argument passes on, if it does."""
    [(kind, value)] = argument.items()
    return value if kind == "lifetime" else value.get("generic") or value.get("expr")


def shape_and_fields(body):
    """Returns the shape of a struct or variant and the ids of its fields, with None for private ones."""
    if isinstance(body["kind"], str):
        return "unit", []
    [(shape, fields)] = body["kind"].items()
    if shape == "tuple":
        return shape, fields
    return "braced", fields["fields"] + [None] * fields["has_stripped_fields"]


def compare(released: Iterable[Fact], new: Release) -> tuple[set[Fact], set[Fact]]:
    """Returns the released facts that still hold, and those that do not."""
    # An implementation is listed under its type's name, and every other fact under each path that leads to its item.
    promised = {
        (new.translate(path) if fact.startswith("implements ") else path, new.translate(fact))
        for path, fact in released
    }
    offered = new.facts()
    return promised & offered, promised - offered


def write_list(file: Path, header: str, facts: Iterable[Fact]) -> None:
    file.write_text("".join(f"{line}\n" for line in [header, *map("\t".join, sorted(facts))]))


def read_list(file: Path) -> tuple[str, list[Fact]]:
    header, *lines = file.read_text().splitlines()
    return header, [(path, fact) for path, fact in (line.split("\t") for line in lines)]


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory")
    parser.add_argument("--write", action="store_true")
    arguments = parser.parse_args()
    current = Release(arguments.directory)
    version = f"rustdoc format {current.crates[0].format}"
    if arguments.write:
        write_list(RELEASED, version, current.facts())
    released_version, released = read_list(RELEASED)
    if released_version != version:
        sys.exit(f"{RELEASED.name} has {released_version}, not {version}; see --help")
    kept, broken = compare(released, current)
    for path, fact in sorted(broken):
        print(f"{path}: no longer true: {fact[:200]}")
    print(f"{len(kept)} passed, {len(broken)} failed")
    return bool(broken) or not kept


if __name__ == "__main__":
    sys.exit(main())
