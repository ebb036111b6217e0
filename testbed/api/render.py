"""Writes the types and signatures of rustdoc's JSON as text that changes only when their meaning does."""

import re
from dataclasses import dataclass
from typing import Any

Json = Any
STANDARD_CRATES = ("std", "core", "alloc")


def tagged(value: Json) -> tuple[str, Json]:
    """Splits one of rustdoc's enums into its variant and that variant's content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def number_parameters(text: str) -> str:
    """Names type and lifetime parameters by their order, because callers do not depend on their names."""
    for pattern, prefix in (r"\$\w+", "T"), (r"'(?!static\b|_\b)\w+", "'l"):
        numbers = {name: number for number, name in enumerate(dict.fromkeys(re.findall(pattern, text)))}
        parts = re.split(f"({pattern})", text)
        text = "".join(f"{prefix}{numbers[part]}" if part in numbers else part for part in parts)
    return text


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass(frozen=True)
class Renderer:
    """`names` maps the ids of the crate's items to public paths, so that moving a definition changes nothing."""

    crate: Json
    names: dict[int, str]
    self_type: str = ""

    def type(self, value: Json) -> str:
        text = self.spelled_out(value)
        return "Self" if text == self.self_type else text

    def spelled_out(self, value: Json) -> str:
        match tagged(value):
            case "resolved_path", path:
                return self.path(path)
            case "primitive", name:
                return str(name)
            case "generic", name:
                return "Self" if name == "Self" else f"${name}"
            case "tuple", types:
                return f"({', '.join(map(self.type, types))}{',' if len(types) == 1 else ''})"
            case "slice", element:
                return f"[{self.type(element)}]"
            case "array", array:
                return f"[{self.type(array['type'])}; {array['len']}]"
            case "borrowed_ref", to:
                lifetime = f"{to['lifetime']} " if to["lifetime"] else ""
                return f"&{lifetime}{'mut ' if to['is_mutable'] else ''}{self.type(to['type'])}"
            case "raw_pointer", to:
                return f"*{'mut' if to['is_mutable'] else 'const'} {self.type(to['type'])}"
            case "impl_trait", bounds:
                return f"impl {self.bounds(bounds)}"
            case "dyn_trait", dyn:
                traits = sorted(self.path(each["trait"]) for each in dyn["traits"])
                return f"dyn {' + '.join(traits + ([dyn['lifetime']] if dyn['lifetime'] else []))}"
            case "function_pointer", function:
                return self.function(function)
            case "qualified_path", path:
                return f"{self.type(path['self_type'])}::{path['name']}{self.arguments(path['args'])}"
            case kind, _:
                raise NotImplementedError(f"rustdoc has a kind of type that render.py does not know: {kind}")

    def path(self, path: Json) -> str:
        item = self.crate["index"].get(str(path["id"]))
        alias = item and item["inner"].get("type_alias")
        if alias and not alias["generics"]["params"]:
            return self.type(alias["type"])
        return self.name(path["id"], path["path"]) + self.arguments(path["args"])

    def name(self, item_id: int, written: str) -> str:
        """Another crate's item is named without its modules, which are private and move between versions."""
        if item_id in self.names:
            return self.names[item_id]
        known = self.crate["paths"].get(str(item_id))
        if not known or known["crate_id"] == 0:
            return f"(private)::{written.rpartition('::')[2]}"
        crate, *modules, name = known["path"]
        if crate not in STANDARD_CRATES:
            return f"{crate}::{name}"
        # The standard library has several types of these names.
        return f"{modules[0]}::{name}" if name in ("Error", "Result", "Write", "Ordering") else str(name)

    def arguments(self, arguments: Json) -> str:
        if arguments is None:
            return ""
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return self.call(inner["inputs"], inner["output"])
        parts = [self.term(argument) for argument in inner["args"]]
        parts += [f"{each['name']} = {self.term(each['binding'])}" for each in inner["constraints"]]
        return angled(parts)

    def term(self, term: Json) -> str:
        match tagged(term):
            case "type", inner:
                return self.type(inner)
            case "equality", inner:
                return self.term(inner)
            case "constraint", bounds:
                return f"impl {self.bounds(bounds)}"
            case "const" | "constant", inner:
                return str(inner["expr"])
            case _, lifetime:
                return str(lifetime)

    def bounds(self, bounds: Json) -> str:
        return " + ".join(sorted(map(self.bound, bounds)))

    def bound(self, bound: Json) -> str:
        match tagged(bound):
            case "trait_bound", inner:
                return ("?" if inner["modifier"] == "maybe" else "") + self.path(inner["trait"])
            case "use", captured:
                return f"use<{', '.join(('$' if kind == 'param' else '') + name for kind, name in map(tagged, captured))}>"
            case _, lifetime:
                return str(lifetime)

    def generics(self, generics: Json) -> str:
        """The parameters, then all bounds in one list, whether they were written inline or after `where`."""
        names, bounds = [], []
        for parameter in generics["params"]:
            name = parameter["name"]
            match tagged(parameter["kind"]):
                case "lifetime", inner:
                    names.append(name)
                    bounds += [f"{name}: {other}" for other in inner["outlives"]]
                case "const", inner:
                    names.append(f"const {name}: {self.type(inner['type'])}")
                case _, inner if not inner["is_synthetic"]:
                    names.append(f"${name}" + (f" = {self.type(inner['default'])}" if inner["default"] else ""))
                    bounds += [f"${name}: {self.bound(bound)}" for bound in inner["bounds"]]
        for kind, inner in map(tagged, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                bounds += [f"{inner['lifetime']}: {other}" for other in inner["outlives"]]
            else:
                bounds += [f"{self.type(inner['type'])}: {self.bound(bound)}" for bound in inner["bounds"]]
        return angled(names + sorted(bounds, key=lambda bound: (number_parameters(bound), bound)))

    def call(self, inputs: list[Json], output: Json) -> str:
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def function(self, function: Json) -> str:
        qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if function["header"][f"is_{word}"])
        generics = self.generics(function["generics"]) if "generics" in function else ""
        inputs = function["sig"]["inputs"]
        kind = "method" if inputs and inputs[0][0] == "self" else "fn"
        return qualifiers + kind + generics + self.call([each for _, each in inputs], function["sig"]["output"])
