"""Loads a pickle that another Python has written. Its bytecode is never built, since it could crash this interpreter.

cloudpickle copies whatever cannot be imported: the classes and functions of the main script, lambdas, and local ones.

Rules:
    * Data, and everything that the pickle imports by name, load as usual.
    * A copied class or function of the main script becomes the one that the script has under that name today.
    * Any other copied function becomes a `MissingCode`. Any other copied class loses its methods. Neither can be saved,
      so a migration has to replace them.
"""

# ruff: noqa: ANN401 - any objects of the program

from __future__ import annotations

import io
import pickle  # noqa: TID251 - the format of this serializer
import sys
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple, NoReturn

from cloudpickle import cloudpickle

_QUALNAME_ARGUMENT: Final = 12
_FREEVARS_ARGUMENT: Final = 16
"""Positions among the arguments of `CodeType`. They are the same in every Python that a release has supported."""


class MissingCodeError(Exception):
    """A `MissingCode` was called or saved."""


class MissingCode:
    """What a migration gets in place of a function that another Python has pickled.

    Attributes:
        name: The function's qualified name, such as ``discount.<locals>.<lambda>``.
        closure: The variables that it had captured, by name.
        defaults: Its positional defaults.
        keyword_defaults: Its keyword-only defaults.
    """

    def __init__(self, name: str, captured: tuple[str, ...]) -> None:
        self.name = name
        self.closure: dict[str, Any] = {}
        self.defaults: tuple[Any, ...] = ()
        self.keyword_defaults: dict[str, Any] = {}
        self._captured = captured

    def fill(self, slots: dict[str, Any]) -> None:
        """Take the values that cloudpickle has saved with the function."""
        self.defaults = slots["__defaults__"] or ()
        self.keyword_defaults = slots["__kwdefaults__"] or {}
        for name, cell in zip(self._captured, slots["__closure__"] or (), strict=True):
            with suppress(ValueError):  # the variable had no value
                self.closure[name] = cell.cell_contents

    def __call__(self, *_arguments: object, **_keywords: object) -> NoReturn:
        raise self._error()

    def __reduce__(self) -> NoReturn:
        raise self._error()

    def _error(self) -> MissingCodeError:
        return MissingCodeError(f"the code of {self.name} was pickled by another Python")


class _RemovedInternal:
    """A private class that the standard library no longer has. The fields of a copied dataclass refer to one."""

    def __reduce__(self) -> NoReturn:
        raise MissingCodeError(f"the code of {type(self).__name__} was pickled by another Python")


class Loaded(NamedTuple):
    """The result of `load`."""

    value: Any
    may_lack_code: bool
    """A placeholder was made. The value has none if all belonged to classes that today's have replaced."""


def load(data: bytes) -> Loaded:
    """Unpickle by the rules above. A pickle may raise anything."""
    unpickler = _Unpickler(io.BytesIO(data))
    value = unpickler.load()
    return Loaded(value, unpickler.has_made_missing_code)


class _Code(NamedTuple):
    qualname: str
    freevars: tuple[str, ...]


def _describe_code(*arguments: Any) -> _Code:
    return _Code(arguments[_QUALNAME_ARGUMENT], arguments[_FREEVARS_ARGUMENT])


def _in_script(module: object, qualname: str) -> object:
    """What the main script has under the name of a copy, or None."""
    if module != "__main__":
        return None
    found: object = sys.modules["__main__"]
    for name in qualname.split("."):
        found = getattr(found, name, None)
    return found


class _Unpickler(pickle.Unpickler):
    """Replaces the functions with which cloudpickle builds copies. Every stored pickle has their names."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.has_made_missing_code = False
        self._classes_of_today: set[type] = set()

    def find_class(self, module: str, name: str) -> Any:
        try:
            found = super().find_class(module, name)
        except AttributeError:
            if module not in sys.stdlib_module_names or not name.startswith("_"):
                raise
            self.has_made_missing_code = True
            return type(f"{module}.{name}", (_RemovedInternal,), {})
        if module.partition(".")[0] != "cloudpickle":
            return _describe_code if found is CodeType else found
        replacements = {
            "_builtin_type": self._builtin_type,
            "_make_function": self._make_function,
            "_function_setstate": self._fill_function,
            "_make_skeleton_class": self._make_class,
            "_make_skeleton_enum": self._make_enum,
            "_class_setstate": self._fill_class,
        }
        return replacements.get(name, found)

    def _builtin_type(self, name: str) -> Any:
        found = cloudpickle._builtin_type(name)  # noqa: SLF001 - part of the stored format
        return _describe_code if found is CodeType else found

    def _make_function(self, code: _Code, namespace: dict[str, Any], *_rest: object) -> object:
        today = _in_script(namespace.get("__name__"), code.qualname)
        # A decorator's wrapper has the same name, but it is not the function that was copied.
        if type(today) is FunctionType and today.__code__.co_qualname == code.qualname:
            return today
        self.has_made_missing_code = True
        return MissingCode(code.qualname, code.freevars)

    def _fill_function(self, function: object, state: tuple[dict[str, Any], dict[str, Any]]) -> None:
        if isinstance(function, MissingCode):
            function.fill(state[1])

    def _make_class(self, metaclass: type, name: str, bases: object, namespace: dict[str, Any], *rest: object) -> Any:
        today = self._class_of_today(namespace.get("__module__"), name)
        if today is not None:
            return today
        return cloudpickle._make_skeleton_class(metaclass, name, bases, namespace, *rest)  # noqa: SLF001 - as above

    def _make_enum(self, bases: object, name: str, qualname: str, members: object, module: str, *rest: object) -> Any:
        today = self._class_of_today(module, qualname)
        if today is not None:
            return today
        return cloudpickle._make_skeleton_enum(bases, name, qualname, members, module, *rest)  # noqa: SLF001 - as above

    def _class_of_today(self, module: object, name: str) -> type | None:
        today = _in_script(module, name)
        if not isinstance(today, type):
            return None
        self._classes_of_today.add(today)
        return today

    def _fill_class(self, cls: type, state: tuple[dict[str, Any], object]) -> None:
        if cls in self._classes_of_today:
            return
        members, slots = state
        # Unpickling calls methods such as __hash__, so the missing ones move to where only saving meets them.
        missing = {name: member for name, member in members.items() if isinstance(member, MissingCode)}
        kept = {name: member for name, member in members.items() if name not in missing}
        if missing:
            kept["__missing_code__"] = missing
        cloudpickle._class_setstate(cls, (kept, slots))  # noqa: SLF001 - as above
