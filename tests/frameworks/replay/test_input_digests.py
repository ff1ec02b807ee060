"""Which differences between two inputs count."""

import array
import dataclasses
import email
import io
import re
import secrets
import sqlite3
import sys
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from types import ModuleType, SimpleNamespace
from xml.etree.ElementTree import Element

import httpx
import pytest
from pydantic import Secret, SecretBytes, SecretStr
from starlette import datastructures

from cleancut.adapters import pinned
from cleancut.adapters.identity.definitions import definitions_of
from cleancut.adapters.identity.digest import Digester
from cleancut.adapters.identity.fingerprints import identity_of
from cleancut.adapters.identity.legacy import TimelessDigester
from cleancut.adapters.identity.scope import Scope
from cleancut.adapters.identity.watches import hiding_changes
from cleancut.adapters.inputs import Input
from participant.agents.steps.identity import Match, compare, has_edited_tools
from participant.runtime.execution.replay.clocks import read_now


@dataclasses.dataclass(slots=True)
class Deps:
    customer: object
    client: object = None


def identity(digest):
    return identity_of(digest, [], read_now(), 0)


def database_row(number):
    with closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        return database.execute("select ?", [number]).fetchone()


def tenant_client(number):
    headers = {"X-Account": str(number), "X-Request-Id": secrets.token_hex()}
    return httpx.Client(headers=headers, transport=httpx.BaseTransport())


def source_file(number):
    with open([__file__, pinned.__file__][number]) as file:
        return file


def table(number):
    return [Deps({"tags": {"a", "b"}, "amount": [number * (row == 700)]}) for row in range(1500)]


def ring(number):
    items = [number]
    items += [items] * 30
    return items


@pytest.mark.parametrize(
    "make",
    [
        ring,
        database_row,
        tenant_client,
        source_file,
        table,
        lambda number: [*table(0), ring(number)],
        lambda number: {"invoice": number}.values(),
        lambda number: httpx.Response(200, json=number),
        lambda number: email.message_from_string(f"Subject: invoice\n\n{number}"),
        lambda number: Element("invoice", number=str(number)),
        lambda number: re.match(".", str(number)),
        lambda number: Deps(number, object()),
        lambda number: array.array("i", [number]),
        lambda number: io.BytesIO(bytes(number)),
        lambda number: partial(print, end=number),
        lambda number: {(number, "a")},
        lambda number: [1, "1"][number],
        lambda number: [["a\nb"], ["a", "b"]][number],
        lambda number: [lambda: "ann", lambda: "bob"][number],
        lambda number: SimpleNamespace(_payment_token=str(number)),
        lambda number: Deps(SecretStr(str(number))),
        lambda number: SecretBytes(bytes(number)),
        Secret[int],
        lambda number: datastructures.Secret(str(number)),
        lambda number: re.RegexFlag(1024 << number),
    ],
)
def test_digest_depends_on_values_and_not_on_memory_addresses(make):
    first, again, other = (Input("pay", deps=make(number)).digest({}) for number in (0, 0, 1))
    assert first == again
    assert compare(identity(first), identity(other)) is Match.DIFFERENT


def test_the_order_of_keys_and_the_current_time_do_not_count():
    first, second = (Input([f"It is {datetime.now(UTC):%T.%f}.", dict.fromkeys(keys)]) for keys in ("ab", "ba"))
    assert compare(identity(first.digest({})), identity(second.digest({}))) is not Match.DIFFERENT


@pytest.mark.parametrize("rows", [1, 1500])
@pytest.mark.parametrize("name", ["a_first", "c_between", "z_last"])
def test_a_new_field_counts_only_if_it_is_not_at_its_default(rows, name):
    def order(*new_fields, **values):
        cls = dataclasses.make_dataclass("Order", ["b", "d", ("a", int, 0), *new_fields])
        return identity(Input("pay", deps=[cls(1, 2, **values)] * rows).digest({}))

    assert compare(order(), order((name, str, "none"))) is Match.EQUAL
    assert compare(order(), order((name, list, dataclasses.field(default_factory=list)))) is Match.EQUAL
    assert compare(order(), order((name, str, "none"), **{name: "some"})) is Match.DIFFERENT


def test_the_digests_of_release_0_4_0_are_unchanged():
    value = [f"It is {datetime.now(UTC):%T}.", {"due": "2020-01-02"}, Deps(1.5), table(1), [*"ab" * 40]]
    assert TimelessDigester(Scope(), {}).deps(value).literal == "1d7da0aaecd4eed404d092a90cf47f3d"
    assert Digester(Scope(), {}).data(value[1:]).literal == "80f5b9555cb6147e6b69ffc41aeaf8d9"


def test_a_table_uses_one_watch_and_rows_added_by_steps_do_not_change_its_digest():
    scope = Scope()
    watches = {}
    rows = table(1)
    first = Digester(scope, watches).deps(rows)
    assert len(watches) == 1
    with hiding_changes(watches.values()):
        rows.append("log")
    assert Digester(scope, {}).deps(rows) == first == Digester(scope, {}).data(table(1))
    rows[3].customer["amount"] = 5
    assert Digester(scope, {}).deps(rows) != first


def test_a_lazily_imported_object_counts_by_value_whichever_kind_starts_first(monkeypatch):
    definitions_of(type("First", (), {})())
    module = ModuleType("lazy")
    vars(module).update(__file__="lazy.py", clerk=Deps("ann"))
    monkeypatch.setitem(sys.modules, "lazy", module)
    assert id(module.clerk) not in definitions_of(type("Second", (), {})()).objects


def test_an_unreadable_input_equals_nothing():
    deep = []
    for _ in range(5000):
        deep = [deep]
    assert Input(deep).digest({}) != Input(deep).digest({})


@pytest.mark.parametrize("at_startup", [False, True])
def test_changes_by_the_caller_count_and_changes_by_steps_do_not(at_startup):
    def second_call(by_step, by_caller):
        scope = Scope()
        watches = {}
        batch = []
        if at_startup:
            scope.definitions.add([("BATCH", batch)])
        Digester(scope, watches).deps(Deps(batch))
        with hiding_changes(watches.values()):
            batch += by_step
        batch += by_caller
        return Digester(scope, {}).deps(Deps(batch))

    assert second_call(["log"], [1]) == second_call([], [1]) != second_call([], [2])


@pytest.mark.thorough
def test_assigning_to_an_agent_from_startup_changes_the_input():
    import agents

    clerk = agents.Agent("clerk")
    scope = Scope()
    scope.definitions.add([("CLERK", clerk)])
    digests = set()
    for clerk.instructions in ("ann", "bob"):
        for clerk.model_settings.temperature in (0, 1):
            digests.add(Digester(scope, {}).objects(clerk))
    assert len(digests) == 4


def test_old_messages_are_digested_again_only_if_they_were_edited(monkeypatch):
    from langchain_core.messages import HumanMessage

    messages = [HumanMessage([{"type": "text", "text": "ann"}]) for _ in range(96)]
    first = Input(messages).digest({})
    read = []
    original = pinned.message_fields
    monkeypatch.setattr(pinned, "message_fields", lambda value: read.append(value) or original(value))
    assert Input(messages).digest({}) == first
    assert read == []
    messages[40].content[0]["text"] = "bob"
    assert Input(messages).digest({}) != first
    assert len(read) == 32


def test_only_the_list_of_tools_may_be_edited():
    from langchain_core.tools import StructuredTool

    def paying(name, invoice=1):
        return StructuredTool.from_function(lambda: invoice, name=name, description="Pay.")

    def request(code_version, tools, **settings):
        digester = Digester(Scope(), {})
        digest = digester.objects({"tools": tools, **settings})
        return identity_of(digest, digester.tools, read_now(), code_version)

    tools = [paying(f"tool_{number}") for number in range(33)]
    assert has_edited_tools(request(1, tools[:32]), request(1, tools))
    assert has_edited_tools(request(1, tools[:2]), request(2, tools[1:3]))
    other_calls = [
        (request(1, [paying("pay", 1), *tools]), request(2, [paying("pay", 2), *tools])),
        (request(1, tools, chosen=tools[0]), request(2, tools, chosen=tools[1])),
        (request(1, tools), request(2, tools, tool_choice={"type": "function", "function": {"name": "tool_0"}})),
    ]
    for recorded, call in other_calls:
        assert compare(recorded, call) is Match.DIFFERENT
        assert not has_edited_tools(recorded, call)
