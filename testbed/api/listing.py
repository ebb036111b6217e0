"""A crate's public API as a set of facts, each of which some user's program may rely on.

A change is compatible if every released fact still holds. Growth breaks users only where they can be exhaustive
(struct literals, matches, trait implementations), so there the complete list of members is a fact of its own.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from render import Json, Renderer, number_parameters, tagged

UNSTABLE_MODULE = "unstable"
OLDEST_FORMAT = 57
# Traits that the compiler implements and stable programs cannot name.
COMPILER_TRAITS = ("Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin")


class Fact(NamedTuple):
    path: str
    text: str


def facts_of(crate: Json, released: set[Fact]) -> set[Fact]:
    """Lists rustdoc's JSON of a crate. An item with several paths is described under the one it has in `released`."""
    if crate["format_version"] < OLDEST_FORMAT:
        raise SystemExit(f"found rustdoc's JSON format {crate['format_version']}; the API check needs Rust 1.95 or later")
    described = {fact.path for fact in released if not fact.text.startswith("same as ")}
    paths: dict[int, list[str]] = defaultdict(list)
    for path, item_id in exports(crate, crate["root"], "", ()):
        paths[item_id].append(path)
    names = {
        item_id: min(own, key=lambda path: (path not in described, path.count("::"), path))
        for item_id, own in paths.items()
    }
    render = Renderer(crate, names)
    facts: set[Fact] = set()
    for item_id, name in names.items():
        if item := crate["index"].get(str(item_id)):
            facts.update(describe(render, name, item))
        else:
            facts.add(Fact(name, f"re-export of {Renderer(crate, {}).name(item_id, name)}"))
        facts.update(Fact(path, f"same as {name}") for path in paths[item_id] if path != name)
    return {Fact(path, number_parameters(text)) for path, text in facts}


def exports(crate: Json, module_id: int, prefix: str, outer: tuple[int, ...]) -> Iterator[tuple[str, int]]:
    """Yields every path that users can write below a module, with the id of its item."""
    for (name, _), item_id in scope(crate, module_id, ()).items():
        if "module" not in inner_of(crate, item_id):
            yield prefix + name, aliased_struct(crate, item_id)
        elif prefix + name != UNSTABLE_MODULE and item_id not in outer:
            # Only its items are facts, so that a module may be split or become a list of re-exports.
            yield from exports(crate, item_id, f"{prefix}{name}::", (*outer, module_id))


def scope(crate: Json, module_id: int, importers: tuple[int, ...]) -> dict[tuple[str, bool], int]:
    """A module's items by name and namespace (true for values). A name of its own shadows that of a glob import."""
    own: dict[tuple[str, bool], int] = {}
    imported: dict[tuple[str, bool], int] = {}
    kind, module = tagged(inner_of(crate, module_id))
    for item_id in module["variants" if kind == "enum" else "items"]:
        use = inner_of(crate, item_id).get("use")
        name, item_id = (use["name"], use["id"]) if use else (crate["index"][str(item_id)]["name"], item_id)
        if use and use["is_glob"]:
            imported |= {} if item_id in importers else scope(crate, item_id, (*importers, module_id))
        elif name is not None:
            own[name, bool({"function", "constant", "static"} & inner_of(crate, item_id).keys())] = item_id
    return imported | own


def inner_of(crate: Json, item_id: int) -> Json:
    """What rustdoc says of an item; nothing if it is another crate's."""
    return crate["index"].get(str(item_id), {}).get("inner", {})


def aliased_struct(crate: Json, item_id: int) -> int:
    """An alias of a struct with named fields is that struct. Other aliases cannot be used in all of its places."""
    alias = inner_of(crate, item_id).get("type_alias")
    if not alias or alias["generics"]["params"] or "resolved_path" not in alias["type"]:
        return item_id
    target: int = alias["type"]["resolved_path"]["id"]
    struct = inner_of(crate, target).get("struct")
    return target if struct and "plain" in struct["kind"] and not struct["generics"]["params"] else item_id


def describe(render: Renderer, path: str, item: Json) -> Iterator[Fact]:
    index = render.crate["index"]
    kind, inner = tagged(item["inner"])
    is_exhaustive = "non_exhaustive" not in item["attrs"]
    match kind:
        case "struct" | "variant":
            yield Fact(path, kind + (render.generics(inner["generics"]) if kind == "struct" else ""))
            yield from fields(render, path, inner["kind"], is_exhaustive)
        case "enum":
            yield Fact(path, kind + render.generics(inner["generics"]))
            variants = [index[str(each)] for each in inner["variants"]]
            if is_exhaustive:
                # In order, which `as` and a derived `Ord` depend on.
                yield Fact(path, f"exhaustive {{{', '.join(variant['name'] for variant in variants)}}}")
            for variant in variants:
                yield from describe(render, f"{path}::{variant['name']}", variant)
        case "trait":
            bounds = render.bounds(inner["bounds"])
            yield Fact(path, f"{'unsafe ' * inner['is_unsafe']}trait{render.generics(inner['generics'])} {bounds}".strip())
            if inner["is_dyn_compatible"]:
                yield Fact(path, "dyn compatible")
            members = [index[str(each)] for each in inner["items"]]
            yield Fact(path, f"requires {{{', '.join(sorted(each['name'] for each in members if is_required(each)))}}}")
            for member in members:
                yield from describe(render, f"{path}::{member['name']}", member)
        case "function":
            yield Fact(path, render.function(inner))
            if inner["header"]["is_const"]:
                yield Fact(path, "usable in constants")
        case "constant" | "assoc_const":
            yield Fact(path, f"const {render.type(inner['type'])}")
        case "static":
            yield Fact(path, f"static {'mut ' * inner['is_mutable']}{render.type(inner['type'])}")
        case "type_alias":
            yield Fact(path, f"type{render.generics(inner['generics'])} = {render.type(inner['type'])}")
        case "assoc_type":
            yield Fact(path, f"type{render.generics(inner['generics'])} {render.bounds(inner['bounds'])}".strip())
        case "macro":
            yield Fact(path, kind)
        case _:
            raise NotImplementedError(f"{path} is a kind of item that listing.py does not know: {kind}")
    if kind in ("struct", "enum", "trait"):
        for impl_id in inner["implementations" if kind == "trait" else "impls"]:
            yield from implementation(render, path, index[str(impl_id)]["inner"]["impl"])


def is_required(member: Json) -> bool:
    kind, inner = tagged(member["inner"])
    return not inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]


def fields(render: Renderer, path: str, layout: Json, is_exhaustive: bool) -> Iterator[Fact]:
    kind, inner = tagged(layout)
    if inner is None:
        ids, has_private, shape = [], False, "unit"
    elif kind == "tuple":
        ids, has_private, shape = [each for each in inner if each is not None], None in inner, "({})"
    else:
        ids, has_private, shape = inner["fields"], inner["has_stripped_fields"], "{{{}}}"
    public = [render.crate["index"][str(each)] for each in ids]
    if is_exhaustive and not has_private:
        yield Fact(path, "exhaustive " + shape.format(", ".join(sorted(field["name"] for field in public))))
    for field in public:
        yield Fact(path, f".{field['name']}: {render.type(field['inner']['struct_field'])}")


def implementation(render: Renderer, path: str, impl: Json) -> Iterator[Fact]:
    if impl["blanket_impl"] or impl["is_negative"]:
        return
    members = [render.crate["index"][str(each)] for each in impl["items"]]
    target, generics = render.type(impl["for"]), render.generics(impl["generics"])
    render = replace(render, self_type=target)
    if impl["trait"] is None:
        for member in members:
            for fact in describe(render, f"{path}::{member['name']}", member):
                yield fact if target == path else fact._replace(text=f"in impl{generics} {target}: {fact.text}")
    elif (trait := render.path(impl["trait"])) not in COMPILER_TRAITS:
        types = sorted(
            f" ({member['name']} = {render.type(member['inner']['assoc_type']['type'])})"
            for member in members
            if "assoc_type" in member["inner"]
        )
        yield Fact(path, f"impl{generics} {trait}{'' if target == path else f' for {target}'}{''.join(types)}")


def breaks(released: set[Fact], current: set[Fact]) -> list[str]:
    """Says which released facts no longer hold, and what stands in their place."""
    lost, added = by_path(released - current), by_path(current - released)
    remaining = {fact.path for fact in current}
    messages = []
    for path, texts in lost.items():
        if path in remaining:
            messages.append(f"{path} {change(texts, added.get(path, []))}")
        elif (parent := path.rpartition("::")[0]) in remaining or parent not in lost:
            messages.append(f"{path} was removed, renamed or made private")
    return messages


def change(lost: list[str], added: list[str]) -> str:
    before, after = (
        {name for text in texts if text.startswith("exhaustive") for name in re.findall(r"\w+", text)}
        for texts in (lost, added)
    )
    if len(lost) == 1 and before and before < after:
        return f"gained {', '.join(sorted(after - before))}, which breaks exhaustive patterns and literals"
    return "changed" + "".join([f"\n    was: {text}" for text in lost] + [f"\n    now: {text}" for text in added])


def unplanned(released: set[Fact], current: set[Fact], planned: set[str]) -> list[str]:
    """Says which new public items are not in `planned`, or are types that could never grow."""
    known = {fact.path for fact in released}
    new = by_path({fact for fact in current if fact.path not in known})
    exhaustive = {fact.path for fact in released if fact.text.startswith("exhaustive")}
    messages = []
    for path, texts in new.items():
        parent = path.rpartition("::")[0]
        # A new variant of an exhaustive enum is reported as a break.
        if parent in new or ("variant" in texts and parent in exhaustive):
            continue
        if not any(path == each or path.startswith(f"{each}::") for each in planned):
            remedy = "make it pub(crate), export it only from `unstable`, or list it in testbed/api/added.txt"
            messages.append(f"{path} is new: {remedy}")
        elif "variant" not in texts and any(text.startswith("exhaustive") for text in texts):
            messages.append(f"{path} is a new public type, and must be #[non_exhaustive]")
    return messages


def by_path(facts: set[Fact]) -> dict[str, list[str]]:
    grouped: dict[str, list[str]] = defaultdict(list)
    for path, text in sorted(facts):
        grouped[path].append(text)
    return grouped


def write(facts: set[Fact]) -> str:
    """One line for each path, with its facts separated by bars."""
    return "".join(f"{' | '.join([path, *texts])}\n" for path, texts in by_path(facts).items())


def read(text: str) -> set[Fact]:
    rows = (line.split(" | ") for line in re.findall(r"^[^#\s].*", text, re.MULTILINE))
    return {Fact(path, each) for path, *texts in rows for each in texts}
