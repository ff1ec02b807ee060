"""`docs/reference/http-api.md`, written from the OpenAPI document alone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from docs.generate.answers import SCHEMAS, Schema
from docs.generate.openapi import JSON, document
from docs.generate.text import MADE, anchor, table

if TYPE_CHECKING:
    from collections.abc import Iterator

HEAD: Final = """# HTTP API

Every coordinator answers every request. One that does not lead passes on what only the leader can do. The header `Cleancut-Leader` of an answer
is 1 if the coordinator that gave it leads.

An agent's host answers the routes for its input, replies and streams by itself, and sooner: see [Straight to the host](clients.md#straight-to-the-host).
Its answers have the header `Cleancut-Host`.

- **OpenAPI:** this page is written from an OpenAPI 3.1 document. `GET /v1/openapi.json` serves it, and `cleancut openapi` prints it.
- **Token:** `Authorization: Bearer TOKEN`. `cleancut keys token ROLE` prints one. [Tokens](security.md#tokens) says what each role may do.
- **Bodies and answers** are JSON. `_ms` at the end of a name means milliseconds; instants count from 1970. An unknown key in a body is an error.
- **`{agent}`** is `kind/name`.
- **`{epoch}`** is a number, `latest` for the newest committed epoch, or the name of a savepoint. To restore also `start`: before the first epoch.
- **Errors** have one form: `{"error": {"code": ..., "message": ..., "hint": ...}}`. Programs test the code.

<!-- test: shop -->

```console
$ export CLEANCUT_DIR=./shop
$ curl -sS http://127.0.0.1:7400/v1/policy -H "Authorization: Bearer $(cleancut keys token viewer)"
{"kind":...}
```

"""
ERRORS: Final = """
## Errors

`...` stands for names and numbers. What is listed at no route can come from every one.

"""


def page() -> str:
    """The page."""
    whole = document()
    routes = {
        f"{method.upper()} {path}": each for path, item in whole["paths"].items() for method, each in item.items()
    }
    index = ((f"[`{title}`](#{anchor(title)})", _roles(each), each["summary"]) for title, each in routes.items())
    errors = (
        (f"`{code}`", *(" / ".join(map(str, part)) for part in each.values()))
        for code, each in whole["x-errors"].items()
    )
    parts = [
        MADE,
        HEAD,
        table(("route", "role", "what it does"), index),
        "\n## Routes\n",
        *(_route(title, each) for title, each in routes.items()),
        "\n## Answers\n",
        *(
            f"\n### {each['title']}\n\n{each['description']}\n\n{table(('key', 'type', 'what it is'), _rows(each))}"
            for each in sorted(whole["components"]["schemas"].values(), key=lambda each: each["title"])
        ),
        ERRORS,
        table(("code", "status", "message", "what to do"), errors),
    ]
    return "".join(parts).replace("](docs/reference/", "](").replace("](docs/", "](../")


def _roles(operation: dict[str, Any]) -> str:
    return ", ".join(operation.get("x-roles", ["anybody"]))


def _route(title: str, operation: dict[str, Any]) -> str:
    says = f"{operation['summary']} {operation.get('description', '')}".strip()
    query = [each for each in operation.get("parameters", ()) if each["in"] == "query"]
    body = operation["requestBody"]["content"][JSON]["schema"] if "requestBody" in operation else {}
    codes = ", ".join(f"`{code}`" for code in operation.get("x-errors", ()))
    parts = (
        f"\n### {title}\n",
        f"{says} *Role: {_roles(operation)}.*\n",
        table(
            ("query", "type", "what it is"),
            ((f"`{each['name']}`", _type(each["schema"]), each["description"]) for each in query),
        ),
        table(
            ("body", "type", "what it is"),
            [
                *(row for row in _rows(body) if row[2]),
                *([("`*`", "", body["description"])] if "description" in body else ()),
            ],
        ),
        f"Answer: {next(iter(operation['responses'].values()))['description']}\n",
        codes and f"Errors: {codes}.\n",
    )
    return "\n".join(filter(None, parts))


def _rows(schema: Schema, prefix: str = "") -> Iterator[tuple[str, str, str]]:
    """The keys of an object, and of those in it that have no name."""
    for each in schema.get("allOf", ()):
        yield f"`{prefix}*`", "", f"all of {_type(each)}"
    for name, each in schema.get("properties", {}).items():
        yield f"`{prefix}{name}`", _type(each), each.get("description", "")
        yield from _rows(each, f"{prefix}{name}.")
    for each in (*schema.get("anyOf", ()), schema.get("items"), schema.get("additionalProperties")):
        yield from _rows(each, prefix) if each else ()


def _type(schema: Schema) -> str:
    if "$ref" in schema:
        title = document()["components"]["schemas"][schema["$ref"].removeprefix(SCHEMAS)]["title"]
        return f"[{title}](#{anchor(title)})"
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(map(_type, schema["anyOf"])))
    if inner := schema.get("items") or schema.get("additionalProperties"):
        return f"{'array' if 'items' in schema else 'map'} of {_type(inner)}"
    return str(schema.get("type", ""))
