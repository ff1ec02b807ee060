"""What a cut keeps of a running turn: its finished steps, and its questions without an answer.

After a restore the turn runs again from its start. A finished step then gets its result from here or from the effect ledger. A
question waits on, with the time that was left.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from protocol.calls import CALL
from protocol.limits import EFFECT_RESULT_BYTES_MAX

Position: TypeAlias = tuple[str, str, int, bytes]
"""Identifies a step or question within its turn: kind, name, ordinal, key."""
TRAIL: Final = "trail"
"""The kind of entries that are no steps: their results are pages of the turn's trail (`participant.agents.trail`)."""
CANCEL: Final = "cancel"
"""The kind of the entry which says that the message is cancelled (`participant.agents.cancelling`)."""


class FinishedStep(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One step or question with its end, in the order in which they ended. Append-only: old readers skip the rest."""

    message_id: bytes
    """Id of the message that the turn handles."""
    kind: str
    """``step``, ``question``, or ``call`` (`protocol.calls`). A call has its entry while it is still ``open``."""
    name: str
    ordinal: int
    """From 0, among those of one kind and name in the turn, in order of calling."""
    state: str
    """``done``, ``failed`` or ``expired``."""
    result: bytes
    """msgpack of the result or answer."""
    reason: str
    """Why it failed."""
    intent: bytes
    """Digest of the declared arguments."""
    shown: str
    """The declared arguments, for people."""
    key: bytes = b""
    """That the author gave, encoded; empty: it is known by its ordinal."""

    @property
    def position(self) -> Position:
        """In its turn."""
        return self.kind, self.name, self.ordinal, self.key


class OpenQuestion(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One question without an answer. Append-only: old readers skip the rest."""

    message_id: bytes
    """Id of the message that the turn handles."""
    ordinal: int
    token: str
    """What it is answered by."""
    question: bytes
    """msgpack of the question."""
    left_ns: int
    """Nanoseconds until it expires; -1: it does not."""


def result_for_people(result: bytes) -> bytes:
    """An encoded result, or a note of its size if it is too large to show."""
    return result if len(result) <= EFFECT_RESULT_BYTES_MAX else msgspec.msgpack.encode({"left_out_bytes": len(result)})


def for_history(steps: Iterable[FinishedStep]) -> tuple[FinishedStep, ...]:
    """The steps of a committed turn for its log, where only people read their results. The effect ledger has them whole."""
    return tuple(
        step if step.kind == CALL else msgspec.structs.replace(step, result=result_for_people(step.result))
        for step in steps
    )
