"""Decides who gets a keyword that is both an option of `Context.step` and a parameter of the step's function. Pure.

``key``, ``timeout``, ``repeatable`` and ``codec`` go to a function that can take them. The others go to the step, unless
the function cannot be called without them. Where the author may have meant the other one, the log says so, once.
"""

from __future__ import annotations

import functools
import logging
from inspect import Parameter
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

log = logging.getLogger("cleancut.participant.steps")

OPTIONS: Final = (
    *("key", "timeout", "repeatable", "codec"),
    *("name", "retry", "resolve", "idempotent", "intent", "diverged"),
)
_ANY_NUMBER: Final = 1 << 30


class Taken(NamedTuple):
    """How a function takes a keyword."""

    after: int
    """It can take it if at most so many arguments come without a name."""
    named: bool
    """It has a parameter of that name, and not only ``**keywords``."""
    needed: bool


def taken_by(parameters: Mapping[str, Parameter], bound: Container[str]) -> dict[str, Taken]:
    """The options that a function could take itself. `bound`: those that `functools.partial` has given it."""
    found: dict[str, Taken] = {}
    for index, each in enumerate(parameters.values()):
        if each.kind is Parameter.VAR_KEYWORD:
            found = dict.fromkeys(OPTIONS, Taken(_ANY_NUMBER, named=False, needed=False)) | found
        elif each.name in OPTIONS and each.kind in {Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY}:
            after = _ANY_NUMBER if each.kind is Parameter.KEYWORD_ONLY else index
            found[each.name] = Taken(after, named=True, needed=each.default is Parameter.empty)
    return {name: taken for name, taken in found.items() if name not in bound}


def goes_to_function(function: str, option: str, taken: Taken) -> bool:
    """Whether the function gets an option that was given, and that it could take."""
    if option in OPTIONS[:4]:
        if option in {"key", "repeatable"} and not taken.named:
            _say(function, option, "goes to the function's **keywords, and is no option of the step. To give it to the step, "
                 "wrap the function in one without **keywords")  # fmt: skip
        return True
    if not taken.needed and (taken.named or option == "name"):
        _say(function, option, "is taken as an option of the step, and the function does not get it. To give it to the "
             f"function, write functools.partial({function}, {option}=...)")  # fmt: skip
    return taken.needed


@functools.lru_cache(maxsize=1024)
def _say(function: str, option: str, what: str) -> None:
    log.warning("step %s: %s=... %s", function, option, what)
