"""Finds the fields, algorithms and kinds of attribute that have no row."""

import re
import subprocess
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from cluster import binary
from recipes import ROOT
from rows import ROWS

Field = tuple[str, ...]
"""The keys that lead to a field, such as ("limit", "ban", "for")."""


def without_row(folder: Path) -> list[str]:
    files = [row.policy_file(["policy"], "limit") for row in ROWS if row.endpoint]
    used = {field for text in files for field in fields_of(tomllib.loads(text))}
    # Tables with the same fields, such as the tiers of `limit` and of `burst`, are one kind of table.
    places: dict[tuple[str, ...], list[Field]] = defaultdict(list)
    pending: list[Field] = [()]
    for table in pending:
        names = accepted_fields(folder, table)
        if names not in places:
            pending += [(*table, name) for name in names]
        places[names].append(table)
    assert ("limit", "ban", "for") in pending, "the error for an unknown field no longer lists the known ones"
    missing = [
        ".".join([*tables[0], name])
        for names, tables in places.items()
        for name in names
        if not any((*table, name) in used for table in tables)
    ]
    text = "".join(files)
    missing += [name for name in algorithms(folder) if f'algorithm = "{name}"' not in text]
    return missing + [kind for kind in attribute_kinds() if not re.search(rf'"{kind}"|{{ {kind} =', text)]


def fields_of(value: object, table: Field = ()) -> Iterator[Field]:
    yield table
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from fields_of(inner, (*table, name))
    elif isinstance(value, list):
        for inner in value:
            yield from fields_of(inner, table)


def error_for(folder: Path, text: str) -> str:
    file = folder / "probe.toml"
    file.write_text(text)
    return policies_check(file)


def policies_check(file: Path) -> str:
    result = subprocess.run([binary(), "policies", "check", file], capture_output=True, text=True, check=False)
    return result.stderr + result.stdout


def accepted_fields(folder: Path, table: Field) -> tuple[str, ...]:
    """The fields that the binary lists when it rejects an unknown one. A plain value has none."""
    text = "unknown = 1"
    for depth, name in reversed(list(enumerate(table))):
        is_list = depth == 0 and name in ("policy", "limit")
        text = f"{name} = [{{ {text} }}]" if is_list else f"{name} = {{ {text} }}"
    listed = error_for(folder, text).partition("unknown field `unknown`")[2].partition("\n")[0]
    return tuple(re.findall(r"`(\w+)`", listed))


def algorithms(folder: Path) -> list[str]:
    error = error_for(folder, '[[limit]]\nname = "a"\nlimit = 1\nalgorithm = "unknown"')
    listed = re.search(r"[a-z-]+((, | or | and )[a-z-]+){5,}", re.sub('["`]', "", error))
    assert listed, f"the error for an unknown algorithm no longer lists the known ones: {error}"
    return re.split(", | or | and ", listed[0])


def attribute_kinds() -> list[str]:
    """A regular expression for each attribute in the manual."""
    introduction = (ROOT / "docs/reference/attributes.md").read_text().partition("\n## ")[0]
    kinds = re.findall("`(.*?)`", "".join(re.findall(r"(?m)^\|[^|]*", introduction)))
    assert "header.NAME" in kinds, "the manual's table of attributes has moved"
    return [kind.replace(".NAME", r"\.[\w-]+") for kind in kinds]
