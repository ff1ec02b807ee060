"""What is found in a tool's source."""

import linecache
import runpy
import uuid
from dataclasses import field, make_dataclass
from typing import Annotated, TypedDict

import pytest
from pydantic import AfterValidator, BaseModel, Field, PrivateAttr, create_model

from cleancut.adapters.tool_code import read


def test_tool_code_is_analyzed_up_to_its_first_side_effect():
    from tests.frameworks.programs.read_tools import wrong_readings

    assert wrong_readings() == []


def test_source_file_changed_since_import_is_not_analyzed(tmp_path):
    (file := tmp_path / "tools.py").write_text("def tool(q): return open(q)")
    tool = runpy.run_path(str(file))["tool"]
    file.write_text("def tool(q): return repr(q)")
    linecache.checkcache()
    assert read(tool).act == read(None).act == "its source cannot be read"
    assert not read(runpy.run_path(str(file))["tool"]).act


def test_a_function_that_calls_itself_is_not_read_forever():
    def tool(q):
        return tool(q) + tool(q)

    assert read(tool).act.startswith("`tool` in line")


def open_ticket(*_):
    return open("tickets")


class Numbered(type):
    __call__ = open_ticket


class Stored:
    __set__ = open_ticket


WithFactory = create_model("WithFactory", number=(int, Field(default_factory=open_ticket)))
ACTING = [
    make_dataclass("Factory", [("number", int, field(default_factory=open_ticket))]),
    make_dataclass("Setter", ["topic"], namespace={"__setattr__": open_ticket}),
    make_dataclass("Finalizer", ["topic"], namespace={"__del__": open_ticket}),
    make_dataclass("Descriptor", [("topic", str, Stored())]),
    Numbered("Metaclass", (dict,), {}),
    WithFactory,
    create_model("Nested", metadata=(list[WithFactory], ...)),
    create_model("Validated", topic=(Annotated[str, AfterValidator(lambda _: open_ticket())], ...)),
    type("Private", (BaseModel,), {"__module__": __name__, "_number": PrivateAttr(default_factory=open_ticket)}),
]
HARMLESS = [
    make_dataclass("Frozen", [("notes", list, field(default_factory=list))], frozen=True, slots=True),
    create_model("Model", id=(uuid.UUID, Field(default_factory=uuid.uuid4)), type=(str, "bug")),
    TypedDict("Typed", {"topic": str}),
    ValueError,
]


@pytest.mark.parametrize("cls", ACTING + HARMLESS)
def test_creating_a_record_is_a_side_effect_if_it_runs_code_that_has_one(cls):
    def tool(topic: str):
        return cls(topic=topic)

    assert read(tool).act.partition(" in ")[0] == ("`cls`" if cls in ACTING else "")
