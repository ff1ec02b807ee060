"""What an agent's record says about a turn that only waits and was put away.

Mailbox, journal and questions are saved as for any open turn, so a reader may ignore all this and run the turn. It is here
so that the turn can be listed, cancelled and woken in time without reading a chunk.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from typing import Final

import msgspec
from msgspec.structs import replace

from protocol.envelope import Envelope

NO_QUESTION: Final = ""
"""In place of a token, for a turn that waits for no person."""


class SleepingQuestion(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An open question."""

    token: str
    question: bytes
    """msgpack."""
    asked_at: int
    """Wall clock, nanoseconds."""
    schema: bytes
    """The JSON Schema of an answer, as JSON."""
    at: int
    """The instant at which it was asked."""
    deadline: int | None


class SleepingTurn(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """Its instants count from `AgentSnapshot.timers_at` in a record, and are driver time in memory."""

    messages: tuple[Envelope, ...]
    """The mailbox, without bodies and headers. The turn's own message is the first."""
    until: int | None = None
    """The instant at which it has to run again; None: only an answer or a cancellation ends the wait."""
    questions: tuple[SleepingQuestion, ...] = ()
    calls: tuple[tuple[int, bytes, str, str], ...] = ()
    """Of each open call: since when by the wall clock, the id of its request, its target, and the type of its message."""
    sleeps: bool = False
    """It is in ``ctx.sleep``."""
    steps: tuple[str, ...] = ()
    """Tokens of the steps inside which it waits. All may be repeated."""

    def shifted(self, ns: int) -> "SleepingTurn":
        """The same, with all instants so much later."""
        questions = tuple(
            replace(each, at=each.at + ns, deadline=None if each.deadline is None else each.deadline + ns)
            for each in self.questions
        )
        return replace(self, until=None if self.until is None else self.until + ns, questions=questions)

    def places(self) -> list[tuple[int, str]]:
        """Where it stands in a list: the time and the token of each question. Without one it comes behind all questions."""
        return [(each.asked_at, each.token) for each in self.questions] or [(0, NO_QUESTION)]

    def names(self, token: str) -> set[str]:
        """By which one of its places is found: the question's token, and the origins and ids of the messages."""
        return {token, *(name for each in self.messages for name in (each.origin, each.id.hex()))} - {""}

    def question(self, token: str) -> SleepingQuestion | None:
        """None: it has none with this token."""
        return next((each for each in self.questions if each.token == token), None)
