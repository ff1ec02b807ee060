"""An error that a handler has seen comes back as it was."""

import dataclasses
import datetime
import decimal
import enum
import errno
import gc
import http
import json
import pathlib
import sys
import types
import uuid

import pydantic
import pydantic_core
import pytest

from participant.agents.steps.errors import decode_error, encode_error


class Refusal(ValueError):
    """Like a client library's: its constructor wants more than its arguments, and its text comes from a response."""

    def __init__(self, *, response: object, status: int) -> None:
        super().__init__()
        self.response = response
        self.status = status

    def __str__(self) -> str:
        return f"{self.status} from {type(self.response).__name__}"


class Overload(Exception):
    pass


OverloadOverHttp = type("Overload", (Overload, OSError), {"__module__": __name__})


@pytest.mark.parametrize(
    "error",
    [
        Overload("busy"),
        OverloadOverHttp("busy"),
        KeyError("order"),
        TimeoutError(),
        ConnectionResetError(errno.ECONNRESET, "reset by peer"),
        FileNotFoundError(errno.ENOENT, "no such file", "orders.csv"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
        json.JSONDecodeError("no value", "{", 1),
        ValueError("Grüße", 3, {"code": [1]}),
    ],
    ids=lambda error: type(error).__name__,
)
def test_error_class_text_arguments_and_attributes_round_trip(error):
    again = decode_error(encode_error(error))
    assert type(again) is type(error)
    assert str(again) == str(error)
    assert again.args == error.args
    assert vars(again) == vars(error)
    assert getattr(again, "errno", None) == getattr(error, "errno", None)


def test_what_cannot_be_saved_is_left_out_and_the_text_stays():
    again = decode_error(encode_error(Refusal(response=object(), status=429)))
    assert isinstance(again, Refusal)
    assert str(again) == "429 from object"
    assert vars(again) == {"status": 429}
    assert str(decode_error(encode_error(again))) == "429 from object"


def test_a_missing_class_is_restored_as_its_nearest_base_without_imports():
    gone = type("Gone", (LookupError,), {"__module__": "this"})
    data = encode_error(gone("no such order"))
    del gone
    gc.collect()
    again = decode_error(data)
    assert type(again) is LookupError
    assert str(again) == "no such order"
    assert "this" not in sys.modules


class Plan(pydantic.BaseModel):
    steps: list[int] = pydantic.Field(max_length=2)
    name: str = ""

    @pydantic.field_validator("name")
    @classmethod
    def _check(cls, name):
        if name == "own":
            raise pydantic_core.PydanticCustomError("own", "not {name}", {"name": name})
        raise ValueError("no such plan")


class Login(pydantic.BaseModel, hide_input_in_errors=True):
    pin: int


def raised_by(function):
    with pytest.raises(Exception) as raised:  # noqa: PT011 - any
        function()
    return raised.value


@pytest.mark.parametrize(
    "check",
    [
        lambda: Plan(steps=["many", 2]),
        lambda: Plan(steps=[1, 2, 3], name="x"),
        lambda: Plan(steps=[], name="own"),
        lambda: Plan.model_validate_json('{"steps": 1}'),
        lambda: Plan.model_validate_json("Sure! Here is"),
        lambda: Login(pin="hunter2"),
    ],
)
def test_a_validation_error_of_pydantic_comes_back_as_one(check):
    error = raised_by(check)
    data = encode_error(error)
    again = decode_error(data)
    assert type(again) is pydantic.ValidationError
    assert str(again) == str(error)
    assert [failure["loc"] for failure in again.errors()] == [failure["loc"] for failure in error.errors()]
    assert b"hunter2" not in data


class Reason(enum.Enum):
    FUNDS = "funds"


@dataclasses.dataclass
class Limit:
    cents: int


@dataclasses.dataclass(slots=True)
class InSlots(Exception):
    detail: object


@pytest.mark.parametrize(
    "value",
    [
        *(Reason.FUNDS, http.HTTPStatus.NOT_FOUND, decimal.Decimal("1.50"), uuid.UUID(int=1), pathlib.Path("/a")),
        *(datetime.timedelta(seconds=3), datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC), float("nan"), None),
        *(("ann", 1), {1}, {("a", 1): [Reason.FUNDS]}, Limit(5), Login(pin=1), ConnectionRefusedError(111, "refused")),
    ],
    ids=repr,
)
def test_arguments_and_attributes_that_can_be_saved_keep_their_types(value):
    assert repr(decode_error(encode_error(KeyError(value))).args) == repr((value,))
    assert repr(decode_error(encode_error(InSlots(detail=value))).detail) == repr(value)
    assert repr(decode_error(encode_error(Refusal(response=value, status=1))).response) == repr(value)


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (lambda: __import__("no_such_module"), "name"),
        (lambda: compile("1 +", "tool.py", "exec"), "lineno"),
        (lambda: pathlib.Path("/no/such/file").rename("/no/such/place"), "filename2"),
    ],
)
def test_built_in_errors_keep_their_details(function, name):
    error = raised_by(function)
    again = decode_error(encode_error(error))
    assert type(again) is type(error)
    assert str(again) == str(error)
    assert getattr(again, name) == getattr(error, name)


def test_http_response_keeps_its_numbers_but_no_text():
    response = types.SimpleNamespace(status_code=429, key="secret", lock=object())
    data = encode_error(Refusal(response=response, status=1))
    again = decode_error(encode_error(decode_error(data)))
    assert again.response.status_code == 429
    assert b"secret" not in data
    with pytest.raises(AttributeError, match=r"not with key\. Catch it inside the step's function"):
        again.response.key  # noqa: B018 - it raises


def test_the_cause_stays_also_if_errors_refer_to_each_other():
    error = RuntimeError("wrapped")
    cause = ConnectionResetError(errno.ECONNRESET, "reset")
    error.__cause__ = cause
    cause.__cause__ = error
    vars(error).update({f"again{number}": error for number in range(20)})
    data = encode_error(error)
    assert len(data) < 500_000
    error.__dict__.clear()
    assert repr(decode_error(encode_error(error)).__cause__) == repr(cause)


def test_a_group_keeps_its_members():
    again = decode_error(encode_error(ExceptionGroup("tools", [KeyError("a"), ExceptionGroup("b", [OSError("c")])])))
    assert repr(again) == "ExceptionGroup('tools', [KeyError('a'), ExceptionGroup('b', [OSError('c')])])"


def test_a_class_of_the_main_module_is_found_when_the_program_is_started_otherwise(monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", types.SimpleNamespace(__spec__=None, __file__="/app/shop.py"))
    in_script = type("Declined", (ValueError,), {"__module__": "__main__"})
    data = encode_error(in_script("no funds"))
    assert type(decode_error(data)) is in_script
    del in_script
    gc.collect()
    imported, _other = (type("Declined", (ValueError,), {"__module__": module}) for module in ("shop", "bank"))
    assert type(decode_error(data)) is imported


def test_a_huge_error_has_a_small_record():
    assert len(encode_error(ValueError("x" * 10**7))) < 20_000
