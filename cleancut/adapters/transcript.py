"""Tracks the model responses and tool calls since a user's message, and closes them if the turn fails or is cancelled.

Model APIs require a result for every tool call. Closing follows these rules:
    * A finished call keeps its result. A started call gets `UNKNOWN`, with a list of its nested calls. Any other call
      gets `NOT_MADE`.
    * A turn that fails loses its final answer, which a guardrail has blocked or has not seen (`Transcript.withdraw`).
    * After a stop, text that was streamed to listeners is kept as the model's last response.
    * Results that the model has not read are shortened, since their size may have caused the failure.
    * A message that failed without any effect or remaining output is dropped, since it may have caused the failure.

A `Transcript` is not agent state, so steps and threads may write to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, MutableSequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar, copy_context
from itertools import takewhile
from typing import Final, Literal, cast

from msgspec import Struct, json
from msgspec.structs import replace

from cleancut.adapters.blocked import note_blocked, running_exchange
from cleancut.adapters.following import LineDetails
from cleancut.adapters.late_results import OPEN_CALL, ReadResult
from cleancut.adapters.messages import Attachment, Line, Say
from cleancut.adapters.results import ToolResult, result_of, unchecked
from cleancut.adapters.started_calls import MADE, StartedCall, with_inner_calls
from cleancut.adapters.tools import NOT_MADE, UNKNOWN, unfinished_in
from cleancut.adapters.turns import setting
from participant import Context, NotDone, Restarted, Words, current
from participant.state.fields import TURN_CONTEXT
from protocol.following import item_id

WITHHELD: Final = "[This was withheld.]"
"""Stands for a blocked answer where the model needs some text."""
RESULT_WITHHELD: Final = "The call was made. Its result is withheld."
_OUTPUT_MARK: Final = "output"
"""The key of an output call's empty `Call.inner`. Older releases could not write a new field of `Call` back."""
_UNREAD_CHARS: Final = 2_000
"""The budget for all unread results together. It is small compared with any context window."""
_GUARDRAIL_CALLS_MAX: Final = 16
"""A response stays open for this many calls of the program's own code. Each commit writes the open entries again."""
_RESULT_CHARS_MIN: Final = 200
"""The minimum per result, which is enough for a receipt."""


class Call(Struct):
    """A tool call that a model has asked for."""

    id: str
    tool: str
    arguments: str
    """The arguments as JSON."""
    result: str | None = None
    begun: bool = False
    """The tool was started. Reset this if it stopped for an approval before it had any effect."""
    inner: Transcript | None = None
    """The transcript of the agents that run inside the tool."""
    reworded: bool = False
    """`Transcript.closed` replaced the result, so the framework's memory must be updated."""
    reported: bool = False
    """The result is the one that the model receives. Until then a hook may still redact it."""
    declined: bool = False
    shown: ToolResult | None = None
    """The result for a page. An empty text stands for `result`. It is set only once no hook can redact it."""
    needed_approval: bool = False
    has_returned: bool = False
    """The tool's function has returned, so its result is its own, whatever that says. A replay does not know this."""

    @property
    def is_unfinished(self) -> bool:
        """Whether it has no result, or only a text that stands in for one."""
        return self.result is None or (not self.has_returned and bool(unfinished_in(self.result)))

    @property
    def acted(self) -> bool:
        """Whether it may have had an effect."""
        return self.begun or bool(self.inner and self.inner.done())

    @property
    def is_output(self) -> bool:
        """Whether its arguments are the run's structured answer."""
        return self.inner is not None and self.inner.key == _OUTPUT_MARK

    def mark_as_output(self) -> None:
        """See `is_output`."""
        self.inner = Transcript(key=_OUTPUT_MARK)

    def outcome(self) -> str:
        """Return the result, or a description of what is known if there is none."""
        if self.result is not None:
            return self.result
        nested = self.inner.done() if self.inner else []
        inside = [f"{call.tool}({_short(call.arguments)}): {_short(call.outcome())}" for call in nested]
        return with_inner_calls(UNKNOWN, inside) if self.acted else NOT_MADE

    def catch_up(self, started: StartedCall) -> None:
        """Add what earlier runs did in this call, and what this run has not reached."""
        self.begun = True
        if self.result is None and started.has_returned:
            self.result = MADE
        if self.result is not None:
            return
        self.inner = self.inner or Transcript()
        reached = self.inner.done()
        for recorded in started.inner:
            call = next((call for call in reached if (call.id, call.tool) == (recorded.id, recorded.tool)), None)
            if call is None:
                call = Call(recorded.id, recorded.tool, recorded.arguments)
                self.inner.entries.append(Answer("", [call]))
            else:
                reached.remove(call)
            call.catch_up(recorded)


class Answer(Struct):
    """One model response."""

    text: str
    calls: list[Call] = []
    id: str = ""
    shown_only: bool = False
    """The text was streamed to listeners, but the framework never received it."""
    speaker: str = ""
    reasoning: str = ""
    finish: str = ""
    """See `TranscriptItem.finish`."""

    @property
    def was_accepted(self) -> bool:
        """Whether the run has gone on to its tool calls, so that its text is not the final one."""
        return any(call.acted or call.declined for call in self.calls)

    def withdraw(self) -> None:
        """Remove its structured output, and its text unless that `was_accepted`. Tool calls stay."""
        if not self.was_accepted:
            self.text = ""
            self.reasoning = ""
        for call in self.calls:
            if call.is_output:
                call.arguments = "{}"
                call.result = WITHHELD
                call.shown = None


class _Shown(Struct, eq=False):
    pieces: list[str] = []
    whole: bool = False
    speaker: str = ""
    thoughts: list[str] = []


def _short(text: str, limit: int = _RESULT_CHARS_MIN) -> str:
    if len(text) <= limit:
        return text
    return f"{text[:limit]}\n[The other {len(text) - limit} characters are left out, because the turn ended here.]"


def _is_own_call(answer: Answer) -> bool:
    """Whether the entry only holds a call that the program's code has made, and no model has requested."""
    return bool(answer.calls) and answer.calls[0].id.startswith("~")


def _beyond_text(call: Call) -> ToolResult | None:
    """What a result's line does not say. A large text is not stored twice."""
    shown = call.shown
    if shown is not None and shown.text == call.outcome():
        shown = replace(shown, text="")
    return None if shown == ToolResult() else shown


def _only_looks_unfinished(call: Call) -> bool:
    """Whether the tool itself has returned the words that stand in for a missing result."""
    text = (call.shown and call.shown.text) or call.result or ""
    return call.has_returned and bool(unfinished_in(text))


class Transcript(Struct):
    """The unfinished tail of a conversation. `current_transcript` returns the current turn's."""

    entries: list[Line | Answer] = []
    shown: list[_Shown] = []
    earlier: bool = False
    """`take_settled` has removed earlier entries."""
    key: str = ""
    """The ids of its lines derive from this and their numbers, so they are the same after a crash."""
    input: str = ""
    """See `Line.input`."""
    top: bool = False
    """It is the conversation's own transcript, and not that of a nested run."""
    taken: dict[str, int] = {}
    """How many lines of each role `take_settled` has removed."""

    def note_approval(self) -> None:
        """A person has answered a question that may be about any of the calls that have not started."""
        for entry in self.entries:
            if isinstance(entry, Answer):
                for call in entry.calls:
                    call.needed_approval |= not call.begun

    def said(self, message: Say | str) -> None:
        """Add a message of the user."""
        parts = message.content if isinstance(message, Say) else [message]
        names = (
            f"[{part.name or part.media_type or 'file'}]" if isinstance(part, Attachment) else part for part in parts
        )
        self.entries.append(Line("user", " ".join(names)))

    def answered(
        self,
        text: str,
        calls: Iterable[tuple[str, str, str]] = (),
        *,
        answer_id: str = "",
        speaker: str = "",
        reasoning: str = "",
        finish: str = "",
    ) -> None:
        """Add a complete model response, whether live or replayed.

        Args:
            text: The response's text.
            calls: The id, tool name and JSON arguments of each tool call.
            answer_id: If a response with this id is already present, nothing is added.
            speaker: By default, that of the request that has just streamed this text.
            reasoning: What the model has disclosed of its thinking.
            finish: See `TranscriptItem.finish`.
        """
        speaker = speaker or self.speaker_of(text)
        self.forget_whole_words()
        if not answer_id or all(answer.id != answer_id for answer in self._answers()):
            asked = [Call(*call) for call in calls]
            self.entries.append(Answer(text, asked, answer_id, speaker=speaker, reasoning=reasoning, finish=finish))
        wake_followers()

    def speaker_of(self, text: str) -> str:
        """The speaker of the request that has just streamed this text, or ""."""
        return next((stream.speaker for stream in self.shown if "".join(stream.pieces) == text), "")

    def forget_whole_words(self) -> None:
        """Drop the streamed text of finished requests, since the framework now has those responses."""
        self.shown[:] = [stream for stream in self.shown if not stream.whole]

    def ended(self, call_id: str, result: str, tool: str = "") -> None:
        """Set a call's result as the model receives it, which may be a refusal. A later result replaces it."""
        if (call := self.find(call_id)) is not None:
            call.result = result
            call.reported = True
        else:
            self.entries.append(Line("result", result, tool))
        wake_followers()

    def show_result(self, call_id: str, result: ToolResult) -> None:
        """Give pages a call's typed result or its error. This may precede `ended`."""
        if (call := self.find(call_id)) is not None:
            call.shown = result
            wake_followers()

    def declined(self, call_id: str) -> None:
        """Record that an open call's approval was declined. Call this before `ended`."""
        call = self.find(call_id)
        if call is not None and call.result is None and not call.acted:
            call.declined = True

    def find(self, call_id: str) -> Call | None:
        """The newest call with this id. Some models number their calls from 0 in each answer."""
        answers = (entry for entry in reversed(self.entries) if isinstance(entry, Answer))
        return next((call for answer in answers for call in answer.calls if call.id == call_id), None)

    def _answers(self) -> list[Answer]:
        return [entry for entry in self.entries if isinstance(entry, Answer)]

    def final_answer(self) -> Answer | None:
        """The last response since the user's message. Calls that a hook makes itself, as to a classifier, are none."""
        for entry in reversed(self.entries):
            if isinstance(entry, Line):
                if entry.role == "user":
                    return None
            elif not _is_own_call(entry):
                return entry
        return None

    def withdraw(self, answer: Answer | None = None) -> None:
        """Remove the text of an answer, by default the final one, and all streamed text. Listeners get `Restarted`."""
        texts = {"".join(stream.pieces) for stream in self.shown}
        self.shown.clear()
        if (answer := answer or self.final_answer()) is not None:
            if not answer.was_accepted:
                texts.add(answer.text)
            self._blank(answer)
        for shown in tuple(_recent_streams()):
            if "".join(shown.noted.pieces) in texts - {""}:
                shown.take_back()
        wake_followers()

    def unchecked_removed(self) -> Transcript:
        """Return a copy without the final answer, for readers that must wait for the guardrails."""
        entries = [
            replace(entry, calls=[*map(replace, entry.calls)]) if isinstance(entry, Answer) else entry
            for entry in self.entries
        ]
        copy = replace(self, entries=entries, shown=[])
        if (final := copy.final_answer()) is not None:
            copy._blank(final)  # noqa: SLF001 - same class
            final.calls = [*takewhile(lambda call: not call.is_output, final.calls)]  # calls keep their numbers
        return copy

    def _blank(self, answer: Answer) -> None:
        """Withdraw an answer, also from the calls in which a guardrail has passed it to a tool of its own."""
        for call in self._calls_quoting(answer):
            call.arguments = "{}"
        answer.withdraw()

    def _calls_quoting(self, answer: Answer) -> list[Call]:
        if not answer.text or answer.was_accepted:
            return []
        quoted = json.encode(answer.text).decode()[1:-1]
        own_calls = (entry.calls[0] for entry in self._answers() if _is_own_call(entry))
        return [call for call in own_calls if quoted in call.arguments]

    def mark_blocked(self, answer: Answer | None = None) -> None:
        """Hide an answer, by default the final one, from operators too. Call this before `withdraw`."""
        note_blocked()
        if (answer := answer or self.final_answer()) is not None:
            for call in self._calls_quoting(answer):
                note_blocked(call.tool)

    def unread_calls(self) -> list[Call]:
        """The calls to whose results the model has not responded yet."""
        final = self.final_answer()
        return [] if final is None else final.calls

    def unread_result_ids(self) -> set[str]:
        """The ids of the lines with what the tools of `unread_calls` have returned."""
        return {self.line_for("result", call.id, call.tool, "").id for call in self.unread_calls() if call.acted}

    def hide_unread_results(self) -> None:
        """The run ends, perhaps before its hooks have checked these results. The model keeps them, and pages do not."""
        for call in self.unread_calls():
            has_result = call.shown is not None or call.result not in {None, RESULT_WITHHELD}
            if call.acted and has_result:
                call.shown = unchecked(call.shown or ToolResult())

    def withhold_result(self, call_id: str, replacement: str = RESULT_WITHHELD) -> None:
        """A hook has replaced this call's result, or has raised and so may have blocked it."""
        call = self.find(call_id)
        if call is not None and call.acted and call.result is not None:
            note_blocked(call.tool)
            call.result = replacement
            call.shown = None

    def open_calls(self) -> list[Call]:
        """The calls that have no result."""
        return [call for answer in self._answers() for call in answer.calls if call.result is None]

    def catch_up(self, started: list[StartedCall]) -> None:
        """Complete the open calls from the records of earlier runs."""
        # Some models reuse their ids in each response, so a finished record may be that of an earlier call.
        interrupted = {(call.id, call.tool): call for call in started if call.is_open}
        for call in self.open_calls():
            if (recorded := interrupted.get((call.id, call.tool))) is not None:
                call.catch_up(recorded)

    def output_tools(self) -> set[str]:
        """The names of the tools through which the model has given a structured answer."""
        return {call.tool for answer in self._answers() for call in answer.calls if call.is_output}

    def done(self) -> list[Call]:
        """The calls that may have had an effect."""
        return [call for answer in self._answers() for call in answer.calls if call.acted]

    def tools_inside(self, tool: str) -> set[str]:
        """The names of the tools that nested runs have called inside any call of this tool, at any depth."""
        outer = (call.inner for call in self._done_at_any_depth() if call.tool == tool and call.inner)
        return {call.tool for inner in outer for call in inner._done_at_any_depth()}  # noqa: SLF001 - same class

    def _done_at_any_depth(self) -> Iterator[Call]:
        for call in self.done():
            yield call
            if call.inner:
                yield from call.inner._done_at_any_depth()  # noqa: SLF001 - same class

    @property
    def led_to_something(self) -> bool:
        """Whether a tool may have acted, or a listener may have seen an answer."""
        if self.earlier or self.done():
            return True
        return any(stream.pieces for stream in self.shown) or any(answer.text for answer in self._answers())

    def lines(self, *, closed: bool = False, live: bool = False) -> list[Line]:
        """Return the readable lines.

        Args:
            closed: Give every call a result, and append the streamed text.
            live: Append the streamed text, and omit results that the framework has not reported yet.
        """
        entries = [*self.entries, *self._last_words()] if closed or live else self.entries
        return self._lines(entries, dict(self.taken), closed=closed, live=live)

    def describe(self, details: dict[str, LineDetails], *, closed: bool = False, live: bool = False) -> list[Line]:
        """Like `lines`, but include early results, and add to `details` what the lines leave out."""
        entries = [*self.entries]
        if closed or live:
            entries += [
                Answer("".join(stream.pieces), speaker=stream.speaker, reasoning="".join(stream.thoughts))
                for stream in self.shown
            ]
        return self._lines(entries, dict(self.taken), details, closed=closed, live=live)

    def _lines(
        self,
        entries: list[Line | Answer],
        counts: dict[str, int],
        details: dict[str, LineDetails] | None = None,
        *,
        closed: bool = False,
        live: bool = False,
    ) -> list[Line]:
        def annotate_last(**fields: object) -> None:
            if details is not None and lines and any(fields.values()):
                details[lines[-1].id] = replace(details.get(lines[-1].id, LineDetails()), **fields)

        def next_id(role: str) -> str:
            counts[role] = counts.get(role, 0) + 1
            return item_id(self.key, role, counts[role])

        lines: list[Line] = []
        for entry in entries:
            if isinstance(entry, Line):
                lines.append(Line(entry.role, entry.text, entry.tool, id=next_id(entry.role), input=self.input))
                continue
            annotate_last(reasoning=entry.reasoning)
            if entry.text:
                name = next_id("assistant")
                lines.append(Line("assistant", entry.text, id=name, input=self.input, speaker=entry.speaker))
            calls = [(call, next_id("call")) for call in entry.calls]
            for call, name in calls:
                lines.append(self._tool_line("call", call, name, call.arguments))
                annotate_last(waiting=live and not call.begun and call.result is None)
            annotate_last(finish=entry.finish)
            for call, name in calls:
                is_early = details is not None and call.shown is not None and bool(call.shown.text)
                if closed or ((call.reported or is_early) if live else call.result is not None):
                    lines.append(self._tool_line("result", call, name, call.outcome()))
                    annotate_last(result=_beyond_text(call), is_verbatim=_only_looks_unfinished(call))
        return lines

    def _tool_line(self, role: Literal["call", "result"], call: Call, call_id: str, text: str) -> Line:
        name = call_id if role == "call" else item_id(call_id, role)
        # An id that starts with "~" marks a call that the model has not requested.
        inner = call.id.startswith("~") or (not self.top and _is_nested())
        declined = role == "result" and call.declined
        return Line(role, text, call.tool, id=name, input=self.input, call_id=call_id, inner=inner, declined=declined)

    def line_for(self, role: Literal["call", "result"], call_id: str, tool: str, text: str) -> Line:
        """Return the line to stream for a call or its result, with the ids that it will have in the history."""
        name = item_id(self.key, call_id)
        if self.top:
            calls = (call for answer in self._answers() for call in answer.calls)
            numbers = [number for number, call in enumerate(calls, 1) if call.id == call_id]
            if numbers:
                name = item_id(self.key, "call", self.taken.get("call", 0) + numbers[-1])
        known = self.find(call_id)
        return self._tool_line(role, Call(call_id, tool, "", declined=bool(known and known.declined)), name, text)

    def _last_words(self) -> list[Answer]:
        streams = (stream for stream in self.shown if stream.pieces)
        return [Answer("".join(stream.pieces), shown_only=True, speaker=stream.speaker) for stream in streams]

    def take_settled(self) -> list[Line]:
        """Remove and return the lines that closing cannot change: those before the last response and any open call."""
        self.forget_whole_words()
        answers = [(index, entry) for index, entry in enumerate(self.entries) if isinstance(entry, Answer)]
        # A guardrail may make calls of its own before it blocks the response.
        responses = [answer for _, answer in answers[-_GUARDRAIL_CALLS_MAX:] if not _is_own_call(answer)]
        last = responses[-1] if responses else None
        waiting = (
            index
            for index, answer in answers
            if answer is last or answer is answers[-1][1] or any(call.result is None for call in answer.calls)
        )
        if not answers or (end := next(waiting)) == answers[0][0]:
            return []
        settled = self.entries[:end]
        del self.entries[:end]
        self.earlier = True
        return self._lines(settled, self.taken)

    def closed(self) -> list[Answer]:
        """Return the responses for the model's memory, with a result for every call."""
        answers = self._answers()
        closed = []
        for answer in answers:
            calls = []
            for call in answer.calls:
                result = call.outcome()
                if answer is answers[-1] and call.result is not None and not self._last_words():
                    result = _short(result, max(_RESULT_CHARS_MIN, _UNREAD_CHARS // len(answer.calls)))
                has_returned = call.has_returned and call.result is not None
                calls.append(replace(call, result=result, reworded=result != call.result, has_returned=has_returned))
            closed.append(replace(answer, calls=calls))
        return [*closed, *self._last_words()]


_CURRENT: Final[ContextVar[Transcript | None]] = ContextVar("cleancut transcript", default=None)


def current_transcript() -> Transcript:
    """Return the transcript of the current turn or tool call. Outside a conversation, return a throwaway one."""
    return _CURRENT.get() or Transcript()


def _is_nested() -> bool:
    transcript = _CURRENT.get()
    return transcript is not None and not transcript.top


def decide_streaming(*, declared: bool | None, may_block: bool) -> bool:
    """Return whether a run that starts here streams. If it does not, its conversation holds its text back too.

    Args:
        declared: The program's ``stream=``.
        may_block: The run has something that can block or rewrite its text.
    """
    live = running_exchange()
    streams = declared
    if streams is None:
        streams = not may_block and (live is None or live.streams)
    if not streams and live is not None and current_transcript().top:
        live.streams = False
    return streams


def note_late_result_checks() -> None:
    """The run that is the conversation's own has a hook that sees a result after its call has ended."""
    if (live := running_exchange()) is not None and current_transcript().top:
        live.checks_results_late = True


def _recent_streams() -> MutableSequence[Shown]:
    live = running_exchange()
    return [] if live is None else live.recent_streams


def wake_followers() -> None:
    """Report that the current turn's transcript has changed."""
    ctx = TURN_CONTEXT.get()
    caller = ctx.host.caller if isinstance(ctx, Context) else None
    if caller is not None and caller.streams is not None and caller.streams.followed:
        caller.streams.changed(cast("Context", ctx).self_id)


def writing_into(target: Transcript) -> AbstractContextManager[None]:
    """Make `target` the current transcript within the block."""
    return setting(_CURRENT, target)


@contextmanager
def calling(call_id: str, tool: str, arguments: str, read: ReadResult = result_of) -> Iterator[Call]:
    """Wrap a tool's step, and set the call's ``result`` in the block. Nested runs get their own transcript.

    `read` interprets the value of the step, for a chat that is stopped or regenerated.
    """
    transcript = current_transcript()
    if (call := transcript.find(call_id)) is None:
        transcript.entries.append(Answer("", [call := Call(call_id, tool, arguments)]))
    call.begun = True
    call.has_returned = False
    call.inner = call.inner or Transcript(key=item_id(transcript.key, call_id), input=transcript.input)
    wake_followers()
    try:
        with writing_into(call.inner), setting(OPEN_CALL, (call, read)):
            yield call
    except NotDone:
        call.begun = False
        raise


def aside() -> AbstractContextManager[None]:
    """Wrap a run outside the conversation, such as a summary. Its tool calls are attributed to an open call, if any."""
    answers = [entry for entry in current_transcript().entries if isinstance(entry, Answer)][-1:]
    if (call := next((call for answer in answers for call in answer.calls if call.result is None), None)) is None:
        return writing_into(Transcript())
    call.inner = call.inner or Transcript()
    return writing_into(call.inner)


class Shown:
    """Streams the text of one model request. Call it with each chunk."""

    def __init__(self, speaker: str) -> None:
        self._ctx = current()
        self._step = copy_context()
        self._speaker = speaker
        self._inner = _is_nested()
        self.noted = _Shown(speaker=speaker)

    def __call__(self, words: str) -> None:
        """Stream a chunk as `Words` from the speaker."""
        if words:
            self.noted.pieces.append(words)
            self._ctx.stream(Words(words, self._speaker, inner=self._inner))
            wake_followers()

    def think(self, words: str) -> None:
        """Add a chunk of reasoning. Only followers that ask for details get it."""
        if words:
            self.noted.thoughts.append(words)
            wake_followers()

    def take_back(self) -> None:
        """Retract the text by sending `Restarted`. This also works after the step, as for a rejected response."""
        self.noted.thoughts.clear()
        if self.noted.pieces:
            self.noted.pieces.clear()
            self._step.run(self._ctx.stream, Restarted(f"an answer of {self._speaker or self._ctx.self_id} is void"))


@contextmanager
def showing(speaker: str) -> Iterator[Shown]:
    """Wrap a request inside its step, and yield a `Shown` that streams its text.

    If the request fails, the text is retracted, so listeners get `Restarted` before that of a retry or a fallback.
    """
    ctx = current()
    shown = Shown(speaker)
    current_transcript().shown.append(shown.noted)
    _recent_streams().append(shown)
    try:
        yield shown
    except Exception, asyncio.CancelledError:
        if not ctx.cancelled:
            shown.take_back()
        raise
    finally:
        shown.noted.whole = True
