"""What has happened since a user's message, and the one rule that closes it if the turn does not end well.

The rule:
    * A call that has a result keeps it. One that has begun is *not known*, and names what has been done inside it. Any
      other is *not made*.
    * Words that listeners were shown stay, as the model's last answer.
    * Results that no model has read yet are shortened for it, since they may be why it has refused to go on.
    * A message that has failed before it has led to anything is left out. It may be why it has failed.

A `Transcript` is no state, so steps and threads may write into it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar, copy_context
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from cleancut.adapters.messages import Attachment, Line, Say
from cleancut.adapters.tools import UNKNOWN
from cleancut.adapters.turns import setting
from participant import NotDone, Restarted, Words, current

NOT_MADE: Final = "The call was not made, because the turn ended before it."
"""What the model is told of a tool call that certainly has had no effect."""
_UNREAD_CHARS: Final = 2_000
"""For all unread results together. It is little beside the smallest context window."""
_RESULT_CHARS_MIN: Final = 200
"""Enough for a receipt, however many calls share the room."""


class Call(Struct):
    """A tool call that a model has asked for."""

    id: str
    tool: str
    arguments: str
    """As JSON."""
    result: str | None = None
    begun: bool = False
    """Set it back if the tool has stopped for an approval before it has acted."""
    inner: Transcript | None = None
    """Of the agents that run inside the tool."""
    reworded: bool = False
    """After `Transcript.closed`: the result is not the tool's own, so the framework's memory must get this one."""

    @property
    def acted(self) -> bool:
        """Whether it may have had an effect."""
        return self.begun or bool(self.inner and self.inner.done())

    def outcome(self) -> str:
        """Its result, or what is known in place of one."""
        if self.result is not None:
            return self.result
        inside = [f"{each.tool}({_short(each.arguments)}): {_short(each.outcome())}" for each in (self.inner.done() if self.inner else ())]  # fmt: skip
        if inside:
            return "\n".join([UNKNOWN, "Inside it, these calls were made:", *inside])
        return UNKNOWN if self.begun else NOT_MADE


class Answer(Struct):
    """One answer of a model."""

    text: str
    calls: list[Call] = []
    id: str = ""
    shown_only: bool = False
    """The framework has not got it, but listeners have."""


class _Shown(Struct, eq=False):
    pieces: list[str] = []
    whole: bool = False


def _short(text: str, room: int = _RESULT_CHARS_MIN) -> str:
    if len(text) <= room:
        return text
    return f"{text[:room]}\n[The other {len(text) - room} characters are left out, because the turn ended here.]"


class Transcript(Struct):
    """The end of a conversation that is still open. `current_transcript` gives that of the current turn."""

    entries: list[Line | Answer] = []
    shown: list[_Shown] = []
    earlier: bool = False
    """`take_settled` has taken a part away."""

    def said(self, message: Say | str) -> None:
        """Add a message of the user."""
        parts = message.content if isinstance(message, Say) else [message]
        names = (f"[{each.name or each.media_type or 'file'}]" if isinstance(each, Attachment) else each for each in parts)  # fmt: skip
        self.entries.append(Line("user", " ".join(names)))

    def answered(self, text: str, calls: Iterable[tuple[str, str, str]] = (), *, answer_id: str = "") -> None:
        """Add a model's whole answer, also if it comes from a record.

        Args:
            text: Its words.
            calls: The id, the tool and the arguments as JSON of each.
            answer_id: An answer that is there under this id is not added again.
        """
        self.forget_whole_words()
        if not answer_id or all(each.id != answer_id for each in self._answers()):
            self.entries.append(Answer(text, [Call(*each) for each in calls], answer_id))

    def forget_whole_words(self) -> None:
        """The framework has the answers of all requests that have ended, so their words need not be kept beside them."""
        self.shown[:] = [each for each in self.shown if not each.whole]

    def ended(self, call_id: str, result: str, tool: str = "") -> None:
        """Add a call's result as the model gets it, also if that is a refusal. A later one replaces it."""
        if (call := self.find(call_id)) is not None:
            call.result = result
        else:
            self.entries.append(Line("result", result, tool))

    def find(self, call_id: str) -> Call | None:
        """The newest call with this id. Some models number their calls from 0 in each answer."""
        answers = (each for each in reversed(self.entries) if isinstance(each, Answer))
        return next((call for each in answers for call in each.calls if call.id == call_id), None)

    def _answers(self) -> list[Answer]:
        return [each for each in self.entries if isinstance(each, Answer)]

    def done(self) -> list[Call]:
        """The calls that may have had an effect."""
        return [call for each in self._answers() for call in each.calls if call.acted]

    @property
    def led_to_something(self) -> bool:
        """Whether a tool may have acted, or a listener may have seen an answer."""
        return self.earlier or bool(self.done()) or any(each.pieces for each in self.shown) or any(each.text for each in self._answers())  # fmt: skip

    def lines(self, *, closed: bool = False) -> list[Line]:
        """For people. With `closed`, each call has a result, and the words that were shown follow."""
        lines: list[Line] = []
        for each in [*self.entries, *self._last_words()] if closed else self.entries:
            if isinstance(each, Line):
                lines.append(each)
                continue
            lines += [Line("assistant", each.text)] if each.text else []
            lines += [Line("call", call.arguments, call.tool) for call in each.calls]
            lines += [Line("result", call.outcome(), call.tool) for call in each.calls if closed or call.result is not None]  # fmt: skip
        return lines

    def _last_words(self) -> list[Answer]:
        return [Answer("".join(each.pieces), shown_only=True) for each in self.shown if each.pieces]

    def take_settled(self) -> list[Line]:
        """Take away the lines that no closing can change: those before the last answer, and before any open call."""
        self.forget_whole_words()
        answers = [(at, each) for at, each in enumerate(self.entries) if isinstance(each, Answer)]
        waiting = (at for at, each in answers if each is answers[-1][1] or any(call.result is None for call in each.calls))  # fmt: skip
        if not answers or (end := next(waiting)) == answers[0][0]:
            return []
        settled, self.entries[:end], self.earlier = self.entries[:end], [], True
        return Transcript(settled).lines()

    def closed(self) -> list[Answer]:
        """The answers as the model is to remember them: each call has a result."""
        answers, closed = self._answers(), []
        for answer in answers:
            calls = []
            for call in answer.calls:
                result = call.outcome()
                if answer is answers[-1] and call.result is not None and not self._last_words():
                    result = _short(result, max(_RESULT_CHARS_MIN, _UNREAD_CHARS // len(answer.calls)))
                calls.append(replace(call, result=result, reworded=result != call.result))
            closed.append(replace(answer, calls=calls))
        return [*closed, *self._last_words()]


_CURRENT: Final[ContextVar[Transcript | None]] = ContextVar("cleancut transcript", default=None)


def current_transcript() -> Transcript:
    """That of the turn, or of the tool call in which this code runs. Outside of conversations, one that nobody reads."""
    return _CURRENT.get() or Transcript()


def writing_into(target: Transcript) -> AbstractContextManager[None]:
    """Make it the one that `current_transcript` gives."""
    return setting(_CURRENT, target)


@contextmanager
def calling(call_id: str, tool: str, arguments: str) -> Iterator[Call]:
    """Put this around a tool's step, and set the call's ``result`` in the block. Runs inside it get a transcript of their own."""
    written = current_transcript()
    if (call := written.find(call_id)) is None:
        written.entries.append(Answer("", [call := Call(call_id, tool, arguments)]))
    call.begun, call.inner = True, call.inner or Transcript()
    try:
        with writing_into(call.inner):
            yield call
    except NotDone:
        call.begun = False
        raise


def aside() -> AbstractContextManager[None]:
    """Put this around a run that is no part of the conversation, such as a summary. Its calls count for an open call, if any."""
    answers = [each for each in current_transcript().entries if isinstance(each, Answer)][-1:]
    if (call := next((call for each in answers for call in each.calls if call.result is None), None)) is None:
        return writing_into(Transcript())
    call.inner = call.inner or Transcript()
    return writing_into(call.inner)


class Shown:
    """The words of one request to a model. Call it with each piece."""

    def __init__(self, speaker: str) -> None:
        self._ctx, self._step, self._speaker = current(), copy_context(), speaker
        self.noted = _Shown()

    def __call__(self, words: str) -> None:
        """Stream them as `Words` of the speaker."""
        if words:
            self.noted.pieces.append(words)
            self._ctx.stream(Words(words, self._speaker))

    def take_back(self) -> None:
        """Listeners get `Restarted`. This also works after the step, as for an answer that the program does not accept."""
        if self.noted.pieces:
            self.noted.pieces.clear()
            self._step.run(self._ctx.stream, Restarted(f"an answer of {self._speaker or self._ctx.self_id} is void"))


@contextmanager
def showing(speaker: str) -> Iterator[Shown]:
    """Put this around a request, inside its step, and show its words with what it gives.

    If the request fails, its words are taken back, so listeners get `Restarted` before those of a retry or a fallback.
    """
    ctx, shown = current(), Shown(speaker)
    current_transcript().shown.append(shown.noted)
    try:
        yield shown
    except (Exception, asyncio.CancelledError):
        if not ctx.cancelled:
            shown.take_back()
        raise
    finally:
        shown.noted.whole = True
