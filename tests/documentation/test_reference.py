"""The generated pages of `docs/reference/` say what the code says."""

import msgspec
import pytest

import cleancut
from coordinator.runtime.http.errors import ApiError, json_answer, query_number, read_object
from docs.generate import openapi
from docs.generate.__main__ import FOLDER, OPENAPI, PAGES
from docs.generate.answers import untyped
from docs.generate.text import GENERATED_NOTICE


@pytest.mark.parametrize("name", PAGES)
def test_generated_pages_match_the_code(name: str) -> None:
    assert (FOLDER / name).read_text(encoding="utf-8") == PAGES[name](), "the code has changed: run `make docs`"


def test_no_other_page_claims_to_come_from_the_code() -> None:
    assert {path.name for path in FOLDER.iterdir() if GENERATED_NOTICE in path.read_text(encoding="utf-8")} == set(
        PAGES
    )


def test_the_python_api_has_an_entry_for_every_public_name() -> None:
    page = (FOLDER / "python.md").read_text(encoding="utf-8")
    modules = (cleancut, cleancut.sinks, cleancut.streams, cleancut.testing, cleancut.stores, cleancut.adapters)
    names = {name for module in modules for name in module.__all__}
    others = page.partition("\n## Other names")[2]
    assert {name for name in names if f"\n### `{name}`\n" not in page and f"\n| `{name}` |" not in others} == set()
    assert "#### `Context.step`\n\n```py\ndef step(\n" in page


def test_the_python_api_hides_internal_members() -> None:
    assert "Internal:" not in (FOLDER / "python.md").read_text(encoding="utf-8")


def test_the_openapi_document_matches_the_code() -> None:
    assert OPENAPI.read_text(encoding="utf-8") == openapi.text(), "the code has changed: run `make docs`"


def test_each_key_of_a_body_or_an_answer_has_a_type() -> None:
    lacking = [f"{key} beside {[*properties][:5]}" for properties, key in untyped(openapi.document())]
    assert not lacking, "annotate what makes these values, or add them to docs/generate/stated.py"
    keys = {"a": {}, "b": {"type": "array"}, "c": {"anyOf": [{"type": "object"}]}, "d": {"type": "string"}}
    assert [key for _, key in untyped({"x": [{"properties": keys}]})] == ["a", "b", "c"]


class Parcel(msgspec.Struct):
    """A parcel."""

    grams: int | None
    """None: it was not weighed."""


async def ship(request):
    """Ship parcels.

    Query:
        limit: At most so many.

    Body:
        to: Where they go. Required.

    Returns:
        201, and ``parcels``: a list of `Parcel`.
    """
    if not await read_object(request, {"to": str}):
        raise ApiError(418, "nowhere", "say where")
    return json_answer({"parcels": [Parcel(1)] * query_number(request, "limit", 1, 9)})


async def silent(_):
    """Does not say what it answers."""


async def secretive(request):
    """Does not say what it reads.

    Returns:
        ``count``.
    """
    return json_answer({"count": query_number(request, "limit", 1, 9)})


def test_a_new_route_is_described_from_its_handler() -> None:
    document = openapi.described([("/v1/parcels/{id}", "POST", ship)])
    operation = document["paths"]["/v1/parcels/{id}"]["post"]
    assert [(parameter["name"], parameter["schema"]["type"]) for parameter in operation["parameters"]] == [
        ("id", "string"),
        ("limit", "integer"),
    ]
    body = operation["requestBody"]["content"]["application/json"]["schema"]
    assert body["properties"]["to"]["type"] == "string"
    assert body["required"] == ["to"]
    answer = operation["responses"]["201"]["content"]["application/json"]["schema"]
    assert answer["properties"]["parcels"]["items"] == {"$ref": "#/components/schemas/Parcel"}
    grams = document["components"]["schemas"]["Parcel"]["properties"]["grams"]
    assert grams["anyOf"] == [{"type": "integer"}, {"type": "null"}]
    assert "418" in operation["responses"]
    assert operation["x-errors"] == ["nowhere"]


@pytest.mark.parametrize(("handler", "says"), [(silent, "no section `Returns:`"), (secretive, "under `Query:`")])
def test_a_route_that_does_not_say_what_it_answers_or_reads_is_refused(handler, says) -> None:
    with pytest.raises(AssertionError, match=says):
        openapi.described([("/v1/parcels", "GET", handler)])
