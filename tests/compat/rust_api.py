"""Adds a release's public API to the Rust code that compiles only while that API exists. See tests/compat/README.md.

Usage: rust_api.py JSON_DIR, where JSON_DIR has rustdoc's JSON for each library crate, with hidden items.
"""

import json
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any

# Other crates' types and traits that signatures are compared with. The compiler infers the rest.
FOREIGN = {
    **{name: name for name in ["Box", "Option", "Result", "String", "Vec"]},
    **{name: f"std::collections::{name}" for name in ["BTreeMap", "BTreeSet"]},
    **{name: f"std::path::{name}" for name in ["Path", "PathBuf"]},
    **{name: f"std::net::{name}" for name in ["IpAddr", "SocketAddr"]},
    "Arc": "std::sync::Arc",
    "Duration": "std::time::Duration",
    "OsString": "std::ffi::OsString",
}
TRAITS = {
    **{name: name for name in ["Clone", "Copy", "Default", "Eq", "Ord", "PartialEq", "Send", "Sync", "Unpin"]},
    **{name: f"std::fmt::{name}" for name in ["Debug", "Display"]},
    "Deserialize": "serde::Deserialize<'static>",
    "Error": "std::error::Error",
    "FromStr": "std::str::FromStr",
    "Hash": "std::hash::Hash",
    "Serialize": "serde::Serialize",
}
STANDARD = {"alloc", "core", "std"}
# The workspace's tests enable the feature `simulation`, with which these types are not `Sync`.
SIMULATED = {"leaseward_raft::net::transport::Accepted", "leaseward_raft::net::transport::Listener"}


@dataclass(frozen=True)
class Item:
    """An item in the JSON of the crate that defines it."""

    crate: str
    id: int


class Api:
    """The crates of one release."""

    def __init__(self, folder: Path, checked: set[str]) -> None:
        """Reads the crates, and finds every public path. `checked` has the paths that earlier checks are about."""
        self.checked = checked
        self.crates: dict[str, Json] = {
            file.stem: json.loads(file.read_text()) for file in sorted(folder.glob("leaseward*.json"))
        }
        self.defined = {
            (tuple(entry["path"]), entry["kind"]): Item(name, int(number))
            for name, crate in self.crates.items()
            for number, entry in crate["paths"].items()
            if entry["crate_id"] == 0 and number in crate["index"]
        }
        self.paths: dict[Item, list[str]] = {}
        modules = deque((name, Item(name, crate["root"])) for name, crate in self.crates.items())
        while modules:
            prefix, module = modules.popleft()
            for name, item in self.children(module):
                # Modules of this name are unstable.
                if name == "internal" and "module" in self.json(item)["inner"]:
                    continue
                self.paths.setdefault(item, []).append(f"{prefix}::{name}")
                if "module" in self.json(item)["inner"]:
                    modules.append((f"{prefix}::{name}", item))

    def json(self, item: Item) -> Json:
        """Returns an item's description."""
        return self.crates[item.crate]["index"][str(item.id)]

    def resolve(self, crate: str, number: int | None) -> Item | None:
        """Returns the item that an ID of `crate` refers to, if one of these crates defines it."""
        if str(number) in self.crates[crate]["index"] and number is not None:
            return Item(crate, number)
        entry = self.crates[crate]["paths"].get(str(number))
        return self.defined.get((tuple(entry["path"]), entry["kind"])) if entry else None

    def children(self, module: Item) -> Iterator[tuple[str, Item]]:
        """Yields what a module exports, by name."""
        for number in self.json(module)["inner"]["module"]["items"]:
            child = self.json(Item(module.crate, number))
            if use := child["inner"].get("use"):
                if target := self.resolve(module.crate, use["id"]):
                    yield from self.children(target) if use["is_glob"] else [(use["name"], target)]
            elif child["visibility"] == "public" and child["name"]:
                yield child["name"], Item(module.crate, number)

    def path(self, item: Item) -> str:
        """Returns the shortest public path of an item. A checked one comes first, so that a rename adds no checks."""
        return min(self.paths[item], key=lambda path: (path not in self.checked, len(path)))

    def type(self, crate: str, kind: Json, own: str) -> str:
        """Returns a type as source code, with `_` for each part that cannot be written. `own` stands for `Self`."""
        if kind is None:
            return "()"
        tag, inner = next(iter(kind.items())) if isinstance(kind, dict) else (kind, {})
        match tag, inner:
            case "primitive", name if name != "never":
                return str(name)
            case "generic", "Self":
                return own
            case "tuple", parts:
                return f"({''.join(self.type(crate, part, own) + ',' for part in parts)})"
            case "slice", part:
                return f"[{self.type(crate, part, own)}]"
            case "borrowed_ref", to if (target := self.type(crate, to["type"], own)) != "_":
                return f"&{'mut ' if to['is_mutable'] else ''}{target}"
            case "resolved_path", named:
                return self.named_type(crate, named, own)
        return "_"

    def named_type(self, crate: str, named: Json, own: str) -> str:
        """Returns a struct, enum or alias with its type arguments."""
        item = self.resolve(crate, named["id"])
        entry = self.crates[crate]["paths"].get(str(named["id"]), {"path": [""]})
        path = entry["path"]
        if item in self.paths:
            name = self.path(item)
        elif path[0] in STANDARD and path[-1] in FOREIGN and entry["kind"] != "type_alias":
            name = FOREIGN[path[-1]]
        elif path[0] in STANDARD and path[1] == "io" and path[-1] == "Result":
            name = "std::io::Result"
        else:
            return "_"
        given = (named["args"] or {}).get("angle_bracketed", {}).get("args", [])
        arguments = [self.type(crate, argument["type"], own) for argument in given if "type" in argument]
        return f"{name}<{', '.join(arguments)}>" if arguments else name


def is_generic(inner: Json) -> bool:
    """Returns whether a function or type has type parameters."""
    return any("lifetime" not in parameter["kind"] for parameter in inner["generics"]["params"])


def is_open(item: Json) -> bool:
    """Returns whether a struct or variant may gain fields."""
    return "non_exhaustive" in item["attrs"]


class Writer:
    """Collects the checks of an API."""

    def __init__(self, api: Api) -> None:
        """Writes the checks of every item."""
        self.api = api
        self.code: list[str] = []
        self.links: list[str] = []
        parents: dict[str, set[str]] = {}
        for path in (path for paths in api.paths.values() for path in paths):
            parent, name = path.rsplit("::", 1)
            parents.setdefault(parent, set()).add(name)
        self.code += [f"paths!({parent}: {' '.join(sorted(names))});" for parent, names in sorted(parents.items())]
        for item in sorted(api.paths, key=api.path):
            self.item(item, api.path(item))

    def item(self, item: Item, path: str) -> None:
        """Writes the checks of one item."""
        described = self.api.json(item)
        kind, inner = next(iter(described["inner"].items()))
        if kind in {"function", "constant"}:
            self.member(item, path, "")
        elif kind == "trait":
            self.links += [f"{path}::{self.api.json(Item(item.crate, number))['name']}" for number in inner["items"]]
        elif kind in {"struct", "enum"}:
            if not is_generic(inner):
                self.shape(item, path)
            self.implementations(item, path, generic=is_generic(inner))

    def shape(self, item: Item, path: str) -> None:
        """Writes the fields of a struct, or the variants of an enum."""
        described = self.api.json(item)
        if struct := described["inner"].get("struct"):
            self.fields(item, path, "", struct["kind"], is_open=is_open(described))
            return
        for number in described["inner"]["enum"]["variants"]:
            variant = self.api.json(Item(item.crate, number))
            kind = variant["inner"]["variant"]["kind"]
            self.fields(item, path, f"::{variant['name']}", kind, is_open=is_open(variant))

    def fields(self, item: Item, path: str, variant: str, kind: Json, *, is_open: bool) -> None:
        """Writes the public fields of a struct or variant."""
        numbers: list[int | None] = []
        if isinstance(kind, dict) and "tuple" in kind:
            numbers = kind["tuple"]
        elif isinstance(kind, dict):
            named = next(iter(kind.values()))
            numbers, is_open = named["fields"], is_open or named["has_stripped_fields"]
        fields = [self.api.json(Item(item.crate, number)) for number in numbers if number is not None]
        listed = "".join(
            f" {field['name']}: {self.api.type(item.crate, field['inner']['struct_field'], path)}," for field in fields
        )
        rest = " .." if is_open or None in numbers else ""
        if fields or variant:
            self.code.append(f"typed_fields!({path}, T{variant} {{{listed} }}{rest});")

    def implementations(self, item: Item, path: str, *, generic: bool) -> None:
        """Writes the methods and traits of a type."""
        traits = set()
        for number in next(iter(self.api.json(item)["inner"].values()))["impls"]:
            block = self.api.json(Item(item.crate, number))["inner"]["impl"]
            if block["trait"] is None:
                for member in (Item(item.crate, number) for number in block["items"]):
                    name = f"{path}::{self.api.json(member)['name']}"
                    if generic:
                        self.links.append(name)
                    else:
                        self.member(member, name, path)
            elif not (generic or block["is_negative"] or block["blanket_impl"]):
                traits.add(TRAITS.get(block["trait"]["path"].rsplit("::", 1)[-1]))
        if path in SIMULATED:
            traits.discard("Sync")
        if names := sorted(name for name in traits if name):
            self.code.append(f"implements!({path}: {' + '.join(names)});")

    def member(self, item: Item, path: str, own: str) -> None:
        """Writes the signature of a function, or the type of a constant."""
        kind, inner = next(iter(self.api.json(item)["inner"].items()))
        if kind != "function":
            self.code.append(f"constant!({path}: {self.api.type(item.crate, inner['type'], own)});")
        elif is_generic(inner):
            self.links.append(path)
        else:
            inputs = ", ".join(self.api.type(item.crate, given, own) for _, given in inner["sig"]["inputs"])
            output = self.api.type(item.crate, inner["sig"]["output"], own)
            macro = "async_signature" if inner["header"]["is_async"] else "signature"
            self.code.append(f"{macro}!({path}, ({inputs}) -> {output});")


def union(lines: Iterable[str]) -> list[str]:
    """Returns each check once, in order. The names of one module share a line, and so do the traits of one type."""
    separators = {"paths": " ", "implements": " + "}
    lists: dict[tuple[str, str], set[str]] = {}
    checks = set()
    for line in lines:
        if match := re.fullmatch(r"(paths|implements)!\((\S+): (.*)\);", line):
            lists.setdefault((match[1], match[2]), set()).update(match[3].split(separators[match[1]]))
        else:
            checks.add(line)
    for (macro, subject), names in lists.items():
        checks.add(f"{macro}!({subject}: {separators[macro].join(sorted(names))});")
    return sorted(checks)


def main() -> None:
    """Adds the release's checks to `rust.in` and `rust-generic.md`. It removes none."""
    code, links = (Path(__file__).with_name(name) for name in ["rust.in", "rust-generic.md"])
    old_code, old_links = code.read_text(), links.read_text()
    checked = set(re.findall(r"^(?:implements|constant|\w*signature)!\((\w+(?:::\w+)*)", old_code, re.MULTILINE))
    writer = Writer(Api(Path(sys.argv[1]), checked))
    for file, lines in [
        (code, old_code.splitlines() + writer.code),
        (links, old_links.splitlines() + [f"- [`{link}`]" for link in writer.links]),
    ]:
        file.write_text("".join(f"{line}\n" for line in union(lines)))


if __name__ == "__main__":
    main()
