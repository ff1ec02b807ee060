"""A person whose answer does not fit is told so in plain words, whatever sort of class is wanted."""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest

from participant.state.encoding.json_schema import explain_invalid
from participant.state.encoding.schema import Schema


@dataclass
class Plain:
    amount: Decimal
    due_on: date = date(2030, 1, 1)


class Model(pydantic.BaseModel):
    amount: Decimal
    due_on: date = date(2030, 1, 1)


def said(declared, typed):
    with pytest.raises((ValueError, msgspec.MsgspecError)) as caught:
        Schema(declared).decode_json(json.dumps(typed).encode())
    return explain_invalid(caught.value, "answer", Schema(declared))


@pytest.mark.parametrize("cls", [Plain, Model])
def test_type_mismatch_names_the_field(cls):
    assert said(cls, {"amount": "1,10"}) == "Amount must be a number such as 1.10."
    assert said(cls, {"amount": 1, "due_on": "Monday"}) == "Due on must be a date such as 2030-01-31."
    assert said(list[cls], [{"amount": 1}, {}]) == "Amount of item 2 is missing."
    assert said(cls, True) == 'The answer must be an object with "amount" and "due_on".'


def test_mismatch_messages_describe_plain_types_bounds_and_choices():
    assert said(int | None, 1.5) == "The answer must be a whole number or null."
    assert said(Annotated[int, msgspec.Meta(ge=1)], 0) == "The answer must be at least 1."
    assert said(Literal["a", "b"], "c") == "The answer cannot be 'c': that is not one of the choices."
    assert said(bool | Plain, "yes") == 'The answer must be true or false or an object with "amount" and "due_on".'
    assert said(dict[str, int], 1) == 'The answer must be an object such as {"name": "value"}.'
