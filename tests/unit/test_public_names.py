"""`help`, `inspect.signature` and `typing.get_type_hints` work on every public name."""

import importlib
import inspect
import pydoc
import typing
from pathlib import Path

import pytest

LIST = Path(__file__).with_name("public_names.txt")
NAMES = [line for line in LIST.read_text(encoding="utf-8").splitlines() if line and not line.startswith("#")]
OURS = ("protocol", "participant", "coordinator", "simulations")
MADE_BY_A_FIELD = ("participant.state.KeyedState",)
"""Nobody calls its constructor but the field, whose class is built on it."""


def methods(cls, name):
    """The constructor and the public methods and properties that our own code defines, as functions."""
    for attribute in dir(cls):
        if attribute.startswith("_") and (attribute != "__init__" or name in MADE_BY_A_FIELD):
            continue
        found = inspect.getattr_static(cls, attribute)
        for inner in ("fget", "func", "__func__"):
            found = getattr(found, inner, None) or found
        if inspect.isfunction(found) and found.__module__.partition(".")[0] in OURS:
            yield found


@pytest.mark.parametrize("name", NAMES)
def test_public_names_support_introspection(name):
    package, _, short = name.rpartition(".")
    thing = getattr(importlib.import_module(package), short)
    assert short in pydoc.render_doc(thing, renderer=pydoc.plaintext) or not callable(thing)
    if not (isinstance(thing, type) or inspect.isfunction(thing)):
        return  # constants, unions and `NewType`s take nothing
    callables = [thing, *(methods(thing, name) if isinstance(thing, type) else ())]
    for function in callables:
        assert inspect.signature(function) is not None
        hints = typing.get_type_hints(function)
        if inspect.isfunction(function):
            untyped = set(inspect.signature(function).parameters) - set(hints) - {"self", "cls"}
            assert not untyped, f"{function.__qualname__}: {untyped}"
