"""An error that a handler has seen comes back as it was."""

import errno
import gc
import json
import sys
import types

import pydantic
import pytest

from participant.agents.steps.errors import decode_error, encode_error


class Refusal(ValueError):
    """Like a client library's: its constructor wants more than its arguments, and its text comes from a response."""

    def __init__(self, *, response: object, status: int) -> None:
        super().__init__()
        self.response, self.status = response, status

    def __str__(self) -> str:
        return f"{self.status} from {type(self.response).__name__}"


@pytest.mark.parametrize(
    "error",
    [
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
def test_class_text_arguments_and_attributes_come_back(error):
    again = decode_error(encode_error(error))
    assert (type(again), str(again), again.args, vars(again)) == (type(error), str(error), error.args, vars(error))
    assert getattr(again, "errno", None) == getattr(error, "errno", None)


def test_what_cannot_be_saved_is_left_out_and_the_text_stays():
    again = decode_error(encode_error(Refusal(response=object(), status=429)))
    assert isinstance(again, Refusal)
    assert (str(again), vars(again)) == ("429 from object", {"status": 429})
    assert str(decode_error(encode_error(again))) == "429 from object"


def test_a_class_that_is_gone_comes_back_as_its_nearest_base_and_nothing_is_imported():
    gone = type("Gone", (LookupError,), {"__module__": "this"})
    data = encode_error(gone("no such order"))
    del gone
    gc.collect()
    again = decode_error(data)
    assert (type(again), str(again)) == (LookupError, "no such order")
    assert "this" not in sys.modules


def test_a_class_that_cannot_be_made_comes_back_as_its_base():
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python("many")
    again = decode_error(encode_error(raised.value))
    assert isinstance(again, ValueError)
    assert str(again) == str(raised.value)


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
