"""Which messages a worker holds for another version of the application."""

import dataclasses
import enum
import secrets
from typing import Literal, NamedTuple

import msgspec
import pydantic
import pytest

from participant.agents.messaging.messages import message
from participant.agents.versions.catalog import decode_catalog
from participant.logs.inputs import check_same, digests_with
from protocol.control.catalogs import Catalog, CatalogStatus
from protocol.errors import Refused
from protocol.limits import CATALOG_CHARS_MAX, ROLLOUT_GRACE_NS
from tests.unit.participant.agents.releases import TILL, Release, rollout

ORDER = ("order", str, "")
CENTS = ("cents", int | None, None)


def model(name, fields):
    return pydantic.create_model(name, **{field: (declared, default) for field, declared, default in fields})


def positional_struct(name, fields):
    return msgspec.defstruct(name, fields, array_like=True)


def strict_struct(name, fields):
    return msgspec.defstruct(name, fields, forbid_unknown_fields=True)


RECORDS = [dataclasses.make_dataclass, msgspec.defstruct, positional_struct, model]
OldRefund = msgspec.defstruct("Refund", [ORDER])
NewRefund = msgspec.defstruct("Refund", [ORDER, CENTS])
Ping = msgspec.defstruct("Ping", [])


@pytest.mark.parametrize("record", RECORDS)
def test_a_new_field_is_held_unless_it_has_its_default(record):
    before = record("Refund", [ORDER])
    after = record("Refund", [ORDER, CENTS])
    old, new = rollout(before, after)
    assert old.outcome(after(cents=0)) == "held"
    assert old.outcome(after(order="a")) == "handled"
    assert new.outcome(after(cents=0)) == new.outcome(before()) == "handled"


@pytest.mark.parametrize("record", RECORDS)
@pytest.mark.parametrize(
    ("declare", "wrap"),
    [
        (lambda line: line, lambda line: line),
        (lambda line: list[line], lambda line: [line]),
        (lambda line: dict[str, tuple[int, line]], lambda line: {"cents": (1, line)}),
    ],
)
def test_a_nested_field_is_held_although_the_message_has_one_of_that_name(record, declare, wrap):
    lines = record("Line", [ORDER]), record("Line", [ORDER, CENTS])
    before, after = (record("Refund", [CENTS, ("lines", declare(line) | None, None)]) for line in lines)
    old, _ = rollout(before, after)
    assert old.outcome(after(lines=wrap(lines[1](cents=5)))) == "held"
    assert old.outcome(after(cents=5, lines=wrap(lines[1]()))) == "handled"


@pytest.mark.parametrize("record", [dataclasses.make_dataclass, model])
def test_a_union_may_gain_a_member_or_a_field_that_another_member_has(record):
    cash = record("Cash", [ORDER, CENTS])
    card = record("Card", [ORDER, CENTS])
    gift = record("Gift", [ORDER])
    before = record("Refund", [("by", cash | record("Card", [ORDER]) | None, None)])
    after = record("Refund", [("by", cash | card | gift | None, None)])
    old, _ = rollout(before, after)
    assert old.outcome(after(by=card(cents=5))) == old.outcome(after(by=gift())) == "held"
    assert old.outcome(after(by=cash(cents=5))) == "handled"


def test_a_record_that_becomes_a_union_is_not_mistaken_for_its_new_member():
    cash, gift = (dataclasses.make_dataclass(name, [ORDER]) for name in ("Cash", "Gift"))
    after = dataclasses.make_dataclass("Refund", [("by", cash | gift)])
    old, _ = rollout(dataclasses.make_dataclass("Refund", [("by", cash)]), after)
    assert old.outcome(after(gift())) == "held"
    assert old.outcome(after(cash())) == "handled"


Color = enum.Enum("Color", ["red", "blue"])


class Point(NamedTuple):
    x: int
    y: int = 0


@pytest.mark.parametrize(
    ("before", "after", "sent"),
    [
        (enum.Enum("Color", ["red"]), Color, Color.blue),
        (Literal["a"], Literal["a", "b"], "b"),
        (int, int | None, None),
        (tuple[int], Point, Point(1, 2)),
        (strict_struct("Refund", [ORDER]), NewRefund, NewRefund()),
    ],
)
def test_a_value_that_only_the_new_type_takes_is_held(before, after, sent):
    outer = msgspec.defstruct("Outer", [("inner", after)])
    old, _ = rollout(msgspec.defstruct("Outer", [("inner", before)]), outer)
    assert old.outcome(outer(sent)) == "held"


class OldTree(pydantic.BaseModel):
    children: list[OldTree] = []


class NewTree(pydantic.BaseModel):
    children: list[NewTree] = []
    leaf_size: int = pydantic.Field(0, alias="leafSize")


def test_a_recursive_model_is_compared_at_any_depth_and_by_its_aliases():
    old, _ = rollout(message("Tree")(OldTree), message("Tree")(NewTree))
    assert old.outcome(NewTree(children=[NewTree(children=[NewTree(leafSize=1)])])) == "held"
    assert old.versions.hold_json(TILL, "Tree", 0, b'{"children": [{"leafSize": "1"}]}')


def test_a_new_subclass_of_a_nested_model_is_held():
    bases = model("Line", [ORDER]), model("Line", [ORDER])
    priced = pydantic.create_model("Priced", __base__=bases[1], cents=(int, 0))
    before, after = (model("Refund", [("line", base, ...)]) for base in bases)
    old, _ = rollout(before, after)
    assert old.outcome(after(line=priced(cents=5))) == "held"


def test_a_new_handler_or_version_is_held_but_not_a_type_that_nobody_handles():
    second = message("Refund", version=2)(msgspec.defstruct("Second", [CENTS]))
    old, _ = rollout(OldRefund, OldRefund | second | Ping)
    assert old.outcome(Ping()) == old.outcome(second()) == "held"
    assert old.outcome(msgspec.defstruct("Typo", [])()) == "handled"
    assert old.versions.hold_json(TILL, "Refund", 0, b"{}")[:2] == ("Refund", 2)
    assert old.versions.hold_json(TILL, "Refund", 1, b"{}") is None


def test_posted_json_is_kept_whole_for_the_new_code():
    old, new = rollout(OldRefund, NewRefund)
    held = old.versions.hold_json(TILL, "Refund", 0, b'{"order": "a", "cents": 5}')
    assert new.versions.mismatch(TILL, *held) is None
    assert new.registry.decode(*held) == NewRefund("a", 5)


@pytest.mark.parametrize("text", [b'{"webhook_id": 1}', b'{"cents": null}', b'{"order": 1, "cents": 5}', b"{", b"\xff"])
def test_posted_json_of_which_the_new_code_reads_no_more_is_not_held(text):
    old, _ = rollout(OldRefund, NewRefund)
    assert old.versions.hold_json(TILL, "Refund", 0, text) is None


def test_after_an_undone_rollout_a_message_is_held_for_the_grace_period_and_never_handled_in_part():
    old, new = rollout(OldRefund, NewRefund)
    old.versions.update([old.live, new.gone], 5)
    assert old.versions.next_expiry == 5 + ROLLOUT_GRACE_NS
    assert old.outcome(NewRefund(cents=5)) == "held"
    old.versions.expire(5 + ROLLOUT_GRACE_NS)
    assert old.outcome(NewRefund(cents=5)) == "undone"
    assert old.outcome(NewRefund()) == "handled"


def test_a_later_release_that_reverts_the_type_also_counts_as_undoing_it():
    old, new = rollout(OldRefund, NewRefund)
    reverted = Release(OldRefund | Ping)
    reverted.versions.update([old.gone, new.gone, reverted.live], 0)
    assert reverted.outcome(NewRefund(cents=5)) == "undone"


def test_a_field_that_was_removed_on_purpose_is_ignored_once_the_old_workers_are_gone():
    old, new = rollout(NewRefund, OldRefund)
    assert new.outcome(NewRefund(cents=5)) == "held"
    new.versions.update([old.gone, new.live], 0)
    assert not new.versions.mixed


def test_a_repeated_input_is_not_a_conflict_between_versions_in_either_direction():
    old, new = rollout(OldRefund, NewRefund)
    replaying = Release(OldRefund)

    def digests(release, sent):
        return digests_with(release.registry, release.versions)(TILL, *new.registry.encode(sent), old=True)

    for first, second in [(old, new), (new, old), (replaying, new)]:
        check_same(digests(first, NewRefund(cents=5))[0], *digests(second, NewRefund(cents=5)))
    with pytest.raises(Refused):
        check_same(digests(old, NewRefund("a"))[0], *digests(new, NewRefund("b")))


def test_a_catalog_that_is_malformed_or_of_another_kind_holds_nothing():
    old, new = rollout(OldRefund, NewRefund)
    for catalog in (Catalog(("till",), "AAAA"), Catalog(("desk",), new.versions.catalog)):
        old.versions.update([old.live, CatalogStatus(catalog, live=True)], 0)
        assert not old.versions.mixed


def test_only_the_largest_type_loses_its_fields_in_a_catalog_that_is_too_large(caplog):
    huge = msgspec.defstruct("Huge", [(f"f{secrets.token_hex(16)}", int) for _ in range(600)])
    old, new = rollout(OldRefund, NewRefund | huge)
    assert len(new.versions.catalog) <= CATALOG_CHARS_MAX
    assert ("till", "Huge", 1) in decode_catalog(new.versions.catalog)
    assert old.outcome(NewRefund(cents=5)) == "held"
    assert "cannot detect new fields of Huge" in caplog.text
