"""Finds changes to the Python API that break existing programs.

Additions are compatible, except for required parameters and methods of protocols that users implement. Parameter
types are not compared, apart from `Literal` values (`words`). `has` holds a class's members, `gives` the classes
that a function returns, and `reached` the descriptions of those classes.
"""

from typing import Any

from compat.api.scope import REJECTING_KWARGS
from compat.api.surface import Surface


class Comparison:
    """Compares one release's recorded Python API with this checkout's."""

    def __init__(self, old: dict[str, Any], new: Surface) -> None:
        self.old = old
        self.new = new
        self._compared: dict[tuple[str, str], list[str]] = {}

    def definition(self, old: dict[str, Any], new: dict[str, Any]) -> list[str]:
        """List the incompatible changes to one exported name."""
        if old["kind"] != new["kind"] and {old["kind"], new["kind"]} != {"class", "protocol"}:
            return [f"was a {old['kind']} and is a {new['kind']}"]
        problems = [
            f"member {name} was removed" for name in old.get("members", ()) if name not in new.get("members", ())
        ]
        problems += [
            f"no longer inherits from {base}" for base in old.get("bases", ()) if base not in new.get("bases", ())
        ]
        if "constructor" in old:
            problems += self.call(old["constructor"], new.get("constructor", {}))
        if "parameters" in old:
            problems += self.call(old, new)
        for name, old_member in old.get("has", {}).items():
            new_member = new.get("has", {}).get(name)
            if new_member is None:
                problems.append(f".{name} was removed")
            elif old_member["kind"] == "method" and new_member["kind"] != "method":
                problems.append(f".{name} is no longer a method")
            else:
                problems += [f".{name}: {problem}" for problem in self.call(old_member, new_member)]
        if old["kind"] == new["kind"] == "protocol":
            extra = sorted(set(new["has"]) - set(old["has"]))
            problems += [f".{name} is new, so existing implementations lack it" for name in extra]
        return problems

    def call(self, old: dict[str, Any], new: dict[str, Any]) -> list[str]:
        """List the changes that break an existing call or the use of its result."""
        problems = [
            f"{word!r} is no longer accepted" for word in old.get("words", ()) if word not in new.get("words", [word])
        ]
        if "parameters" in old and "parameters" in new:
            problems += self._parameters(old["parameters"], new["parameters"])
        for name in old.get("gives", ()):
            if name not in self.old["reached"]:
                continue
            given = new.get("gives", [])
            candidates = [name] if name in given else given
            differences = [self._reached(name, other) for other in candidates]
            if all(differences):
                best = min(differences, key=len, default=["no comparable type is returned"])
                problems.append(f"its result {name} changed: {'; '.join(best)}")
        return problems

    def _reached(self, name: str, other: str) -> list[str]:
        key = (name, other)
        if key not in self._compared:
            self._compared[key] = []  # Ends the recursion for types that refer to themselves.
            old = self.old["reached"].get(name)
            new = self.new.reached.get(other)
            if old and new:
                self._compared[key] = self.definition(old, new)
        return self._compared[key]

    @staticmethod
    def _parameters(old: list[dict[str, Any]], new: list[dict[str, Any]]) -> list[str]:
        problems = []
        by_name = {parameter["name"]: parameter for parameter in new}
        kinds = {parameter["kind"] for parameter in new}
        accepts_any_keyword = any(
            parameter["kind"] == "VAR_KEYWORD" and parameter["name"] != REJECTING_KWARGS for parameter in new
        )
        positional = [parameter["name"] for parameter in new if parameter["kind"].startswith("POSITIONAL")]
        for position, parameter in enumerate(old):
            name = parameter["name"]
            kind = parameter["kind"]
            current = by_name.get(name)
            if kind.startswith("VAR_"):
                if kind not in kinds:
                    problems.append(f"takes no {'*' if kind == 'VAR_POSITIONAL' else '**'}{name} any more")
                continue
            if kind != "POSITIONAL_ONLY":
                if current is None and not accepts_any_keyword:
                    problems.append(f"parameter {name} was removed")
                    continue
                if current is not None and current["kind"] == "POSITIONAL_ONLY":
                    problems.append(f"parameter {name} is now positional-only")
            moved = positional[position : position + 1] != [name] and "VAR_POSITIONAL" not in kinds
            only_renamed = kind == "POSITIONAL_ONLY" and position < len(positional)
            if kind != "KEYWORD_ONLY" and moved and not only_renamed:
                problems.append(f"parameter {name} is no longer at position {position + 1}")
            if current is not None:
                if parameter["default"] and not current["default"] and not current["kind"].startswith("VAR_"):
                    problems.append(f"parameter {name} is required now")
                gone = [word for word in parameter.get("words", ()) if word not in current.get("words", [word])]
                problems += [f"parameter {name} does not take {word!r} any more" for word in gone]
        known = {parameter["name"] for parameter in old}
        renamed = sum(parameter["kind"] == "POSITIONAL_ONLY" for parameter in old)
        for position, parameter in enumerate(new):
            required = not parameter["default"] and not parameter["kind"].startswith("VAR_")
            if (
                required
                and parameter["name"] not in known
                and not (parameter["kind"] == "POSITIONAL_ONLY" and position < renamed)
            ):
                problems.append(f"parameter {parameter['name']} is new and required")
        return problems
