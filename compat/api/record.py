"""Builds the `api.json` of a new release from the code and the manual."""

import json
import re
import tempfile
from pathlib import Path
from typing import Any

from compat.api.commands import describe_commands, exit_codes
from compat.api.routes import ApiServer
from compat.api.scope import (
    EVENTS,
    EXCLUDED_MEMBERS,
    EXCLUDED_NAMES,
    EXTRA_MEMBERS,
    FORWARDED_PARAMETERS,
    GENERATED_PAGES,
    HOMONYMS,
    NAME_ONLY,
    NOT_CONSTRUCTED,
    ONLY_MEMBERS,
    OPTIONAL_PROTOCOLS,
    PUBLIC_DUNDERS,
    PUBLIC_MODULES,
    READ_BY_NAME,
    REJECTING_KWARGS,
    RETURNED,
)
from compat.api.settings import describe_settings, environment_variables
from compat.api.simulate_options import option_values
from compat.api.surface import Surface
from compat.support.environment import page


def public_surface(surface: Surface) -> dict[str, Any]:
    """Reduce the surface to what a release promises: the members and keywords that the manual mentions."""
    pages = [
        Path("README.md"),
        *(file for part in ("", "frameworks", "reference") for file in Path("docs", part).glob("*.md")),
    ]
    text = "\n".join(file.read_text() for file in pages if file.name not in GENERATED_PAGES)
    # As `.name`, `name(`, `name=`, `name = `, or alone in backticks.
    named = {"".join(groups) for groups in re.findall(r"\.(\w+)|\b(\w+)(?=\(| ?=)|`(\w+)`", text)} - HOMONYMS

    def is_named(owner: str, word: str) -> bool:
        return f"{owner}.{word}" in EXTRA_MEMBERS or (word in named and f"{owner}.{word}" not in EXCLUDED_MEMBERS)

    def public_signature(owner: str, signature: dict[str, Any]) -> dict[str, Any]:
        if "parameters" not in signature:
            return signature
        kept = [
            parameter
            for parameter in signature["parameters"]
            if (parameter["name"], parameter["kind"]) not in {(REJECTING_KWARGS, "VAR_KEYWORD"), *FORWARDED_PARAMETERS}
            and (parameter["kind"] != "KEYWORD_ONLY" or not parameter["default"] or is_named(owner, parameter["name"]))
        ]
        return {**signature, "parameters": kept}

    names = {}
    for path, original in surface.names.items():
        description = dict(original)
        package, _, name = path.rpartition(".")
        if package not in PUBLIC_MODULES or name in EXCLUDED_NAMES:
            continue
        if name in NAME_ONLY:
            names[path] = {"kind": "class" if description["kind"] == "protocol" else description["kind"]}
            continue
        names[path] = description = public_signature(name, description)
        if name in OPTIONAL_PROTOCOLS:
            description["kind"] = "class"
        if name in NOT_CONSTRUCTED:
            del description["constructor"]
        if name in READ_BY_NAME:
            description["bases"] = []
            description["has"] = {key: has for key, has in description["has"].items() if key != "__iter__"}
        if "constructor" in description:
            description["constructor"] = public_signature(name, description["constructor"])
        if "has" in description and description["kind"] != "protocol":
            all_public = name in EVENTS or description["kind"] == "enum"
            description["has"] = {
                key: public_signature(name, has)
                for key, has in description["has"].items()
                if all_public
                or key in PUBLIC_DUNDERS
                or (key in ONLY_MEMBERS[name] if name in ONLY_MEMBERS else is_named(name, key))
            }
    return {"names": names, "reached": {name: surface.reached[name] for name in RETURNED}}


def describe_api() -> dict[str, Any]:
    """Return the contents of `api.json` for this checkout."""
    listed = re.findall(r"(?m)^### ([A-Z]+ /\S*)", page("docs/reference/http-api.md"))
    routes = sorted(re.sub("{[^}]*}", "{}", route) for route in listed)
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary, ApiServer(temporary) as api:
        assert set(routes) <= set(api.routes), f"not served: {set(routes) - set(api.routes)}"
        bodies = {route: keys for route, keys in api.bodies().items() if route in routes}
        codes = exit_codes(api.folder)
    manual = page("docs/reference/command.md")
    return {
        **public_surface(Surface(())),
        "commands": {
            name: {**command, "options": {key: option for key, option in command["options"].items() if key in manual}}
            for name, command in describe_commands().items()
        },
        "routes": routes,
        "bodies": bodies,
        "settings": describe_settings(),
        "variables": environment_variables(),
        "words": option_values(),
        "exit codes": codes,
    }


def format_api(document: dict[str, Any]) -> str:
    """Format JSON with one line per name, command or route, so that releases are easy to diff."""
    parts = []
    for title, part in sorted(document.items()):
        if isinstance(part, dict):
            rows = [f"  {json.dumps(key)}: {json.dumps(entry, sort_keys=True)}" for key, entry in sorted(part.items())]
        else:
            rows = [f"  {json.dumps(entry)}" for entry in part]
        opening, closing = ("{", "}") if isinstance(part, dict) else ("[", "]")
        parts.append("\n".join((f" {json.dumps(title)}: {opening}", ",\n".join(rows), f" {closing}")))
    return "{\n" + ",\n".join(parts) + "\n}"
