"""The base class of conversation agents. It stores the transcript, and closes it if a turn fails or is cancelled.

Closing gives every open tool call a result, so that the model can continue (`cleancut.adapters.transcript`).
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any, ClassVar, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from cleancut.adapters.earlier_calls import EARLIER_CALLS, EarlierCall, EarlierCalls
from cleancut.adapters.following import LineDetails, RunningExchange, items_of, urls_in
from cleancut.adapters.late_results import TOOL_RUNS, ToolRun, collect
from cleancut.adapters.messages import Attachment, DeleteChat, History, Line, Say
from cleancut.adapters.transcript import Answer, Transcript, wake_followers, writing_into
from cleancut.adapters.turns import setting
from participant import Agent, Context, DeadLetter, Rejected, Retry, handler, keyed, value
from participant.agents.calls import retry_point
from participant.agents.calls.errors import is_repairable
from participant.agents.failures.policies import Unhandled
from participant.agents.steps.errors import decode_error, encode_error
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import Parking
from participant.state.fields import TURN_CONTEXT
from protocol.calls import CHAT_PREFIX
from protocol.errors import FencedError, NoHost, describe
from protocol.following import TranscriptItem, item_id

Remember: TypeAlias = Callable[[list[Answer] | None], Awaitable[None]]
"""Updates the framework's memory from `Transcript.closed`. With None, it must drop the message."""


class _Unfinished(Struct):
    """A message whose handler has committed but not finished."""

    message: str
    transcript: Transcript | None = None
    """None once the transcript is closed."""
    rejection: bytes = b""


class _Failed(Struct):
    """A message whose transcript was closed, and that can still be retried."""

    calls: list[EarlierCall]
    reason: str = ""


def _finished_calls(transcript: Transcript) -> Iterator[EarlierCall]:
    for call in transcript.done():
        if call.result is not None:
            yield EarlierCall(call.tool, call.arguments, call.result)
        elif call.inner is not None:
            yield from _finished_calls(call.inner)


def _turn_of(ctx: Context) -> Context:
    """The turn's own context. A handler may have been given a wrapper."""
    context = TURN_CONTEXT.get()
    return top_of(context) if isinstance(context, Context) else ctx


class Conversation(Agent, sleeps_while_waiting=True):
    """Subclass this, and run the framework inside `exchange`. It handles `History`."""

    __cleancut_retry_points__ = True
    _streams: ClassVar[bool] = True

    lines = value(list[Line], default=[])
    """The append-only transcript. A subclass may declare it as ``keyed(int, Line)``."""
    unfinished = value(_Unfinished | None, default=None)
    failure_of_tool = value(list[str], default=[])
    """A rejection in the legacy format: the message id, the tool, and the text."""
    line_details = keyed(str, LineDetails)
    """What the lines leave out, by line id."""
    failed_messages = keyed(str, _Failed)
    """The finished tool calls of dead letters, by message id."""

    @handler(read_only=True)
    def on_history(self, ctx: Context, history: History) -> list[Line]:
        """The conversation so far."""
        rest = self.unfinished and self.unfinished.transcript
        return [*self._saved_lines(), *(rest.lines() if rest else ())]

    @handler
    def _on_delete_chat(self, ctx: Context, delete: DeleteChat) -> None:
        # Any client may send this, while deleting other agents takes an operator.
        lines = self._saved_lines()
        if self.unfinished and self.unfinished.transcript:
            lines = [*lines, *self.unfinished.transcript.lines()]
        if not lines:
            return  # there is no chat, and any other state, such as that of a graph without messages, must stay
        if not any(line.input.startswith(CHAT_PREFIX) for line in lines):
            raise Rejected(f"{ctx.self_id} has no message from a chat endpoint. An operator can forget it")
        ctx.forget()

    def _saved_lines(self) -> list[Line]:
        stored: Any = self.lines
        return stored if isinstance(stored, list) else [stored[index] for index in range(len(stored))]

    def __cleancut_transcript__(self, *, details: bool = False) -> list[TranscriptItem]:
        return items_of(self._saved_lines(), self.line_details, detailed=details)

    def __cleancut_unfinished__(self, *, details: bool = False) -> list[TranscriptItem]:
        rest = self.unfinished and self.unfinished.transcript
        if not rest or not rest.key:
            return []
        committed = RunningExchange(rest, streams=self._streams)
        committed.details = {line.id: self.line_details.get(line.id, LineDetails()) for line in rest.lines()}
        return committed.items(details=details)

    def __cleancut_urls_of__(self, item: str) -> list[str]:
        return urls_in(self.line_details, item)

    @asynccontextmanager
    async def exchange(self, ctx: Context, said: Say | None, remember: Remember) -> AsyncIterator[Transcript]:
        """Record the transcript of one message. If the block is cancelled or raises `Rejected`, close it and commit.

        After any other error the message is retried. If a tool may have had an effect, later messages wait for the
        retry, and the last attempt closes the transcript before the message becomes a dead letter.

        Args:
            ctx: The handler's context.
            said: The user's message, if there is one.
            remember: Updates the framework's memory before that commit. It is also called on entry if `keep` left an
                earlier message open, and that message became a dead letter.
        """
        message = ctx.message_id.hex()
        unfinished = self.unfinished
        vars(self).pop("failure", None)  # remove the policy override of an earlier attempt
        if self.failure_of_tool[:1] == [message]:
            raise Rejected(self.failure_of_tool[2], tool=self.failure_of_tool[1])
        if unfinished and unfinished.message == message and unfinished.rejection:
            raise decode_error(unfinished.rejection)  # the process crashed between the commit and the reply
        failed = self.failed_messages.get(message)
        if failed and retry_point.saved_by(ctx.host.state, ctx.host.mailbox[0][0]):
            raise Unhandled(failed.reason)  # the process crashed between the commit and the dead letter
        if unfinished and unfinished.message == message and unfinished.transcript:
            transcript = copy.deepcopy(unfinished.transcript)
        else:
            if unfinished and unfinished.transcript:
                self._note_failure(unfinished.message, unfinished.transcript)
                await self._close(ctx, unfinished.transcript, remember)
            self.unfinished = None
            transcript = Transcript()
            if said is not None:
                transcript.said(said)
        self._publish(ctx, transcript, said)
        tool_runs: list[ToolRun] = []
        is_chat = ctx.origin.startswith(CHAT_PREFIX)
        try:
            with (
                writing_into(transcript),
                setting(TOOL_RUNS, tool_runs if is_chat else None),
                setting(EARLIER_CALLS, EarlierCalls(failed.calls) if failed else None),
            ):
                yield transcript
        except asyncio.CancelledError:
            if ctx.cancelled:
                await collect(ctx, tool_runs)
                await self._close(ctx, transcript, remember, stopped=True)
                await ctx.commit()
            raise
        except Rejected as rejection:
            if is_repairable(rejection) and ctx.keeps_repairable:
                await self._protect_uncommitted_calls(ctx, transcript, remember, rejection)
            elif transcript.led_to_something or ctx.committed:
                await self._close(ctx, transcript, remember)
                self.unfinished = _Unfinished(message, rejection=encode_error(rejection))
                await ctx.commit()
            raise
        except (Parking, FencedError, NoHost):
            raise
        except Exception as error:
            await self._protect_uncommitted_calls(ctx, transcript, remember, error)
            raise
        self._save_details(ctx, transcript)
        self._add(ctx, transcript.lines(), last=True)
        self.unfinished = None
        if failed:
            del self.failed_messages[message]

    def _publish(self, ctx: Context, transcript: Transcript, said: Say | None) -> None:
        """Give the transcript its ids, and show it to followers."""
        # The number of lines distinguishes several exchanges of one message.
        transcript.key = transcript.key or item_id(ctx.message_id.hex(), len(self.lines))
        transcript.input = ctx.origin
        transcript.top = True
        running = RunningExchange(transcript, streams=self._streams)
        if ctx.origin.startswith(CHAT_PREFIX):
            # A page needs the files again, to show them after a reload and to regenerate the reply.
            first = item_id(transcript.key, "user", 1)
            if said and (files := tuple(part for part in said.parts if isinstance(part, Attachment))):
                self.line_details[first] = LineDetails(said.text, files)
            if first in self.line_details:
                running.details[first] = self.line_details[first]
        _turn_of(ctx).transcript = running
        wake_followers()

    def keep(self, ctx: Context, written: Transcript) -> None:
        """Put the open transcript into the state. Call it before each commit inside `exchange`."""
        self._save_details(ctx, written)
        self._add(ctx, written.take_settled())
        self.unfinished = _Unfinished(ctx.message_id.hex(), copy.deepcopy(written))

    async def _protect_uncommitted_calls(
        self, ctx: Context, transcript: Transcript, remember: Remember, error: Exception
    ) -> None:
        """Handle a failure after uncommitted tool calls. The model must not see another message without those calls."""
        kept = self.unfinished and self.unfinished.transcript
        if transcript.done() == (kept.done() if kept else []):
            return
        policy = self.failure
        if isinstance(policy, Retry) and ctx.attempt < policy.attempts and not isinstance(error, Rejected):
            vars(self)["failure"] = replace(policy, order="agent")
        elif isinstance(policy.then if isinstance(policy, Retry) else policy, DeadLetter):
            self._note_failure(ctx.message_id.hex(), transcript, describe(error))
            await self._close(ctx, transcript, remember)
            # A replay would find a failed tool in doubt, and block the conversation.
            has_tool_failed = isinstance(error, Rejected) and "tool" in vars(error)
            if ctx.host.turn is not None and not has_tool_failed:
                ctx.host.turn.dead_letter_error = error
            await ctx.commit()
            vars(self)["failure"] = DeadLetter()  # the commit has reset the message's attempt count

    def _note_failure(self, message: str, transcript: Transcript, reason: str = "") -> None:
        """Keep a message's finished tool calls for its retry, including those that `keep` has moved to `lines`."""
        ids = {item_id(transcript.key, "call", number + 1) for number in range(transcript.taken.get("call", 0))}
        lines = [line for line in self._saved_lines() if line.call_id in ids]
        arguments = {line.call_id: line.text for line in lines if line.role == "call"}
        results = (line for line in lines if line.role == "result" and not line.declined)
        calls = [EarlierCall(line.tool, arguments[line.call_id], line.text) for line in results]
        calls += _finished_calls(transcript)
        earlier = self.failed_messages.get(message, _Failed([])).calls
        self.failed_messages[message] = _Failed([*earlier, *(call for call in calls if call not in earlier)], reason)

    async def _close(self, ctx: Context, transcript: Transcript, remember: Remember, *, stopped: bool = False) -> None:
        keep_message = stopped or transcript.led_to_something
        answers = transcript.closed()
        lines = transcript.lines(closed=True)
        await remember(answers if keep_message else None)
        self._add(ctx, lines if keep_message else [], last=True)
        if keep_message and lines:
            self._save_details(ctx, transcript, closed=True)
            details = self.line_details.get(lines[-1].id, LineDetails())
            self.line_details[lines[-1].id] = replace(details, ending="stopped" if stopped else "failed")
        elif lines:
            for line in lines:
                self.line_details.pop(line.id, None)
        self.unfinished = None

    def _save_details(self, ctx: Context, transcript: Transcript, *, closed: bool = False) -> None:
        details: dict[str, LineDetails] = {}
        transcript.describe(details, closed=closed)
        running = getattr(_turn_of(ctx), "transcript", None)
        for name, new in details.items():
            old = self.line_details.get(name, LineDetails())
            self.line_details[name] = merged = replace(new, text=old.text, files=old.files)
            if running is not None:
                running.details[name] = merged

    def _add(self, ctx: Context, new: list[Line], *, last: bool = False) -> None:
        if (running := getattr(_turn_of(ctx), "transcript", None)) is not None:
            running.written += new
            if last:
                running.transcript = None
        lines: Any = self.lines
        if isinstance(lines, list):
            lines.extend(new)
        else:
            lines.update(dict(enumerate(new, len(lines))))
