"""Refuses a value that names no class, and fits several records of its union equally well. No I/O.

Such a value was stored before its type became a union, or comes from outside. Taking the first member would read an old
``Charge`` as a ``Refund``.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

import msgspec

from protocol import checks
from protocol.values.field_types import CLASS_KEY

_READER: Final[ContextVar[Any]] = ContextVar("cleancut reader", default=None)


class AmbiguousValue(msgspec.MsgspecError):
    """It is no `ValueError`, after which a decoder would try another member or a model's own validation."""


class Naming(enum.Enum):
    """What is known about the values in a field of the state (`participant.legacy.unions`)."""

    CHECKED = enum.auto()
    """None was ambiguous when it was saved. If one is now, the type has changed."""
    UNKNOWN = enum.auto()
    """It is new, or an earlier release has saved it. None has been ambiguous so far."""
    AMBIGUOUS = enum.auto()
    """An earlier release has saved one that is read as the first member."""


class FirstMember:
    """A reader that takes the first member, and notes whether it had to."""

    has_chosen = False

    def waives(self, _check: checks.Check, _mistake: str) -> bool:
        self.has_chosen = True
        return True


def taking_first_member(decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Make a decoder refuse no ambiguous value."""

    def decode_as_first(data: object) -> object:
        with read_by(FirstMember()):
            return decode(data)

    return decode_as_first


@contextmanager
def read_by(context: object) -> Iterator[None]:
    """Decode for a `FirstMember`, or for a turn's context, which gets that member if an earlier release has begun it.

    Those releases have recorded answers and posted messages without a name, and the turn has acted on that member.
    """
    with _READER.set(context):
        yield


def refuse_ambiguous(names: list[str]) -> None:
    """Raise `AmbiguousValue` for a value that fits these members, unless the first is to be taken."""
    mistake = (
        f"a value that does not name its class fits {' and '.join(names)}. In JSON, add "
        f'"{CLASS_KEY}" with the right name. For saved state, raise state_version, with a '
        "migration that adds that key. Or give the new class a required field of its own"
    )
    context = _READER.get()
    if not (hasattr(context, "waives") and context.waives(checks.AMBIGUOUS_VALUE, mistake)):
        raise AmbiguousValue(checks.AMBIGUOUS_VALUE.describe(mistake))
