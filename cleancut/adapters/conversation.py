"""The base class of conversation agents. It keeps the transcript and the model's memory true when a turn ends early.

A failed turn normally rolls its state back. A conversation cannot always do that: if a tool has paid, the model must
know of it before it reads the next message, or it may pay again. So the turn *closes* its transcript, which gives every
open tool call a result (`cleancut.adapters.transcript`), updates the framework's memory, and commits before it fails.

An *exchange* is one message and the framework's run for it. It ends in one of these ways:

=========================================  ====================================================================
the run                                    the exchange
=========================================  ====================================================================
returns                                    appends its lines, which commit with the turn
is stopped by the user                     waits for running tools, closes and commits
is rejected                                closes and commits, unless nothing has happened yet
fails with no uncommitted tool call        leaves the message to the failure policy
fails after a tool call, and is retried    makes later messages wait for the retry
fails after a tool call, for good          closes and commits. The message then becomes a dead letter
is parked, or loses its host               does nothing, since the same turn will continue
=========================================  ====================================================================

An exchange that fails loses its final answer, since a guardrail has blocked it or has not seen it. So does a stopped
one that does not stream.

Guardrails check a run's answer, and not the texts on the way to it. So an exchange that does not stream marks all its
texts as *unchecked*, and clears that mark on its answer when the run has returned. Outsiders get no unchecked text.

A retry may fail earlier than the attempt before it, as when a prompt function is still broken. Its transcript then
lacks calls that were made, so the exchange closes the one that got furthest.

A commit and the failure that follows it are not atomic. After a crash between them the handler starts again, so each
such commit stores enough to raise the same failure without running the framework.

A retried dead letter normally resumes from a *retry point*, which reverts the closing commit
(`participant.agents.calls.retry_point`). If a later message has built on that commit, the retry is *late*: its run
starts again, and `failed_messages` keeps it from repeating work (`cleancut.adapters.earlier_calls`).
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, ClassVar, Final, TypeAlias, cast

from msgspec import Struct
from msgspec.structs import replace

from cleancut.adapters.blocked import record_marks
from cleancut.adapters.earlier_calls import (
    EARLIER_CALLS,
    EarlierCall,
    EarlierCalls,
    effect_outside_tools,
    finished_calls,
)
from cleancut.adapters.following import LineDetails, RunningExchange
from cleancut.adapters.half_done import leave_in_doubt
from cleancut.adapters.late_results import TOOL_RUNS, ToolRun, collect
from cleancut.adapters.messages import Attachment, DeleteChat, History, Line, Say
from cleancut.adapters.origins import may_mean_no
from cleancut.adapters.results import repeats_arguments, result_of
from cleancut.adapters.started_calls import started_calls
from cleancut.adapters.stored_lines import StoredLines
from cleancut.adapters.transcript import Answer, Transcript, wake_followers, writing_into
from cleancut.adapters.turns import raise_swallowed_mistake, setting, take_mistake
from participant import Agent, Context, DeadLetter, Rejected, Retry, handler, keyed, value
from participant.agents.adapter_spec import AdapterSpec
from participant.agents.calls import retry_point
from participant.agents.calls.errors import is_repairable
from participant.agents.failures.policies import Unhandled
from participant.agents.steps.errors import decode_error, encode_error
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import Parking
from participant.state.fields import TURN_CONTEXT
from participant.state.strict import StrictError
from protocol import checks
from protocol.calls import CHAT_PREFIX
from protocol.errors import FencedError, NoHost, describe
from protocol.following import item_id

if TYPE_CHECKING:
    from participant.runtime.execution.replay.run import HandlerRun

Remember: TypeAlias = Callable[[list[Answer] | None], Awaitable[None]]
"""Updates the framework's memory from `Transcript.closed`. With None, it must drop the message."""
_FURTHEST: Final = "_furthest_attempt"
"""The agent's attribute for a `_FailedAttempt`. It is not state, so it outlasts the rollback."""


class _Unfinished(Struct):
    """A message whose handler has committed but not finished."""

    message: str
    """Its id."""
    transcript: Transcript | None = None
    """None once the transcript is closed."""
    rejection: bytes = b""
    """The encoded error with which it is about to be rejected."""
    other_effect: str = ""
    """Describes its first side effect outside of tools."""


class _Failed(Struct):
    """A message whose transcript was closed, and that can still be retried."""

    calls: list[EarlierCall]
    reason: str = ""
    """Its error. Empty if a later message has closed the transcript."""
    other_effect: str = ""
    """As in `_Unfinished`."""


class _FailedAttempt(Struct):
    """An attempt whose tool calls are not committed."""

    message: str
    transcript: Transcript
    remember: Remember
    streams: bool


class Conversation(Agent, sleeps_while_waiting=True):
    """Subclass this, and run the framework inside `exchange`. It handles `History`."""

    __cleancut_adapter__ = AdapterSpec(transcript=StoredLines)
    __cleancut_retry_points__ = True
    _checks_results_late: ClassVar[bool] = False
    """See `RunningExchange.checks_results_late`."""
    _remembers_later: ClassVar[bool] = False
    """Whether an attempt's `Remember` still works during the next attempt."""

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
        return StoredLines(self).all()

    @handler
    def _on_delete_chat(self, ctx: Context, delete: DeleteChat) -> None:
        lines = StoredLines(self).all()
        if not lines:
            return  # there is no chat, and any other state, such as that of a graph without messages, must stay
        # Any client may send this message, while deleting other agents takes an operator.
        if not any(line.input.startswith(CHAT_PREFIX) for line in lines):
            raise Rejected(f"{ctx.self_id} has no message from a chat endpoint. An operator can forget it")
        ctx.forget()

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
        exchange = _Exchange(self, ctx, remember)
        await exchange.begin(said)
        try:
            with (
                writing_into(exchange.transcript),
                setting(TOOL_RUNS, exchange.tool_runs),
                setting(EARLIER_CALLS, exchange.earlier_calls()),
            ):
                try:
                    yield exchange.transcript
                except Parking, FencedError, NoHost, StrictError:
                    raise  # the turn can take no further step
                except Exception:
                    await record_marks()
                    raise
                await record_marks()
            raise_swallowed_mistake()
        except asyncio.CancelledError:
            # A drain, a rollback and sleep also cancel the handler. After those, the turn continues.
            if ctx.cancelled:
                await exchange.stop()
            raise
        except Parking, FencedError, NoHost:
            raise
        except Exception as error:
            await exchange.fail(error)
            raise
        exchange.finish()

    def keep(self, ctx: Context, written: Transcript) -> None:
        """Put the open transcript into the state. Call it before each commit inside `exchange`."""
        writer = _LineWriter(self, ctx)
        writer.save_details(written if writer.streams else written.unchecked_removed())
        # Settled lines are stored once. Only the rest is written again with each commit.
        writer.append(written.take_settled())
        other_effect = _first_other_effect(self, ctx)
        self.unfinished = _Unfinished(ctx.message_id.hex(), copy.deepcopy(written), other_effect=other_effect)

    def _conclude(self, ctx: Context, reply: object) -> None:
        """Name the run's answer after `exchange`. It may be a typed value, a tool's result or a rewritten text."""
        if reply is not None:
            _LineWriter(self, ctx).set_answer(result_of(reply).text)


class _Exchange:
    """One attempt at one message. Call `begin`, and then `finish`, `stop` or `fail`."""

    def __init__(self, agent: Conversation, ctx: Context, remember: Remember) -> None:
        self._agent = agent
        self._ctx = ctx
        self._remember = remember
        self._writer = _LineWriter(agent, ctx)
        self._message_id = ctx.message_id.hex()
        self._furthest: _FailedAttempt | None = vars(agent).pop(_FURTHEST, None)
        self._earlier_failure = agent.failed_messages.get(self._message_id)
        self.transcript = Transcript()
        self.tool_runs: list[ToolRun] | None = None
        """The tools that have started. Only a chat waits for them after a stop."""
        if ctx.origin.startswith(CHAT_PREFIX):
            self.tool_runs = []

    # --- the start ----------------------------------------------------------------------------------------------------

    async def begin(self, said: Say | None) -> None:
        """Start the transcript, or continue it from the message's last commit."""
        agent = self._agent
        vars(agent).pop("failure", None)  # see `_override_policy`
        self._raise_committed_failure()
        unfinished = agent.unfinished
        if unfinished and unfinished.transcript and unfinished.message == self._message_id:
            # Steps and threads write to the transcript, and they must not change the state.
            self.transcript = copy.deepcopy(unfinished.transcript)
        else:
            self._refuse_unsafe_retry()
            await self._close_abandoned_message()
            if said is not None:
                self.transcript.said(said)
        self._writer.publish(self.transcript, said)

    def earlier_calls(self) -> EarlierCalls | None:
        """In a late retry, the tool calls that must not be made again."""
        if self._earlier_failure is None:
            return None
        return EarlierCalls(self._earlier_failure.calls)

    def _raise_committed_failure(self) -> None:
        """Finish a failure that a crash has interrupted after its commit."""
        agent = self._agent
        if agent.failure_of_tool[:1] == [self._message_id]:
            _, tool, text = agent.failure_of_tool
            raise Rejected(text, tool=tool)
        unfinished = agent.unfinished
        if unfinished and unfinished.message == self._message_id and unfinished.rejection:
            raise decode_error(unfinished.rejection)
        if self._earlier_failure is not None:
            host = self._ctx.host
            envelope = host.mailbox[0][0]
            # An operator's retry would have started from that retry point, so this is none.
            if retry_point.saved_by(host.state, envelope):
                raise Unhandled(self._earlier_failure.reason)

    def _refuse_unsafe_retry(self) -> None:
        """Refuse a late retry that would repeat something other than a tool call."""
        failure = self._earlier_failure
        if failure is None:
            return
        effect = failure.other_effect
        if not failure.reason:
            # Its last turn was rolled back. Only the journal that came with the dead letter shows what that did.
            effect = effect or effect_outside_tools(_turn_context(self._ctx))
        if effect:
            mistake = (
                f"this message cannot resume where it failed, and starting again would repeat {effect}. "
                "Drop the dead letter, and send a new message for the remaining work. "
                "To allow such retries, move the side effect into a tool, or give its step a key="
            )
            raise _turn_context(self._ctx).fail_turn(checks.UNSAFE_LATE_RETRY.describe(mistake))

    async def _close_abandoned_message(self) -> None:
        """Close the transcript of an earlier message that committed and then failed without closing it."""
        abandoned = self._agent.unfinished
        if abandoned and abandoned.transcript:
            self._save_for_retry(abandoned.message, abandoned.transcript, "", abandoned.other_effect)
            await self._close(abandoned.transcript)
        self._agent.unfinished = None

    # --- the end ------------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """The run has returned. The adapter updates the framework's memory itself."""
        self._writer.save_details(self.transcript)
        self._writer.append_last(self.transcript.lines())
        self._writer.accept_last_text()
        self._writer.hold_output_calls(self.transcript.output_tools())
        self._agent.unfinished = None
        if self._earlier_failure is not None:
            del self._agent.failed_messages[self._message_id]

    async def stop(self) -> None:
        """The user has cancelled the message."""
        await collect(self._ctx, self.tool_runs or [])
        for name in cast("HandlerRun", _turn_context(self._ctx).run).cancelling.half_done:
            await leave_in_doubt(name)
        await self._close(self.transcript, stopped=True)
        await self._ctx.commit()

    async def fail(self, error: Exception) -> None:
        """The run has raised. The caller raises the error again."""
        mistake = take_mistake()
        await self._recall_earlier_attempts(error)
        if mistake is not None:
            # A mistake forbids every commit, but the model must still learn what its tools have done.
            await self._protect_uncommitted_calls(mistake)
            raise _turn_context(self._ctx).fail_turn(str(mistake)) from error
        becomes_dead_letter = is_repairable(error) and self._ctx.keeps_repairable
        if isinstance(error, Rejected) and not becomes_dead_letter:
            await self._reject(error)
        else:
            await self._protect_uncommitted_calls(error)

    async def _recall_earlier_attempts(self, error: Exception) -> None:
        """Make the transcript cover the tool calls that this attempt has not replayed."""
        furthest = self._furthest
        # An earlier attempt's transcript may have what a guardrail has blocked in this one.
        is_blocked = may_mean_no(error) or (isinstance(error, Rejected) and not is_repairable(error))
        if furthest is not None and furthest.message == self._message_id and not is_blocked:
            is_behind = _progress_of(self.transcript) < _progress_of(furthest.transcript)
            if is_behind:
                self.transcript = furthest.transcript
                self._remember = furthest.remember
                if not furthest.streams:
                    self._writer.hold_text()
        run = cast("HandlerRun | None", _turn_context(self._ctx).run)
        is_replay = run is not None and run.records.exist
        if is_replay and self.transcript.open_calls():
            self.transcript.catch_up(await started_calls())

    async def _reject(self, rejection: Rejected) -> None:
        self.transcript.withdraw()
        if not (self.transcript.led_to_something or self._ctx.committed):
            return  # the rollback leaves no trace of the message
        await self._close(self.transcript)
        self._agent.unfinished = _Unfinished(self._message_id, rejection=encode_error(rejection))
        await self._ctx.commit()

    async def _protect_uncommitted_calls(self, error: Exception) -> None:
        """Keep later messages from reaching a model that does not know of this turn's tool calls."""
        committed = StoredLines(self._agent).open_transcript() or Transcript()
        has_uncommitted_calls = self.transcript.done() != committed.done()
        # A dead letter would leave a committed answer in the history, although a hook has blocked it.
        has_blocked_answer = may_mean_no(error) and committed.lines() != committed.unchecked_removed().lines()
        if not (has_uncommitted_calls or has_blocked_answer):
            return
        policy = self._agent.failure
        if isinstance(policy, Retry):
            skips_retries = isinstance(error, Rejected | StrictError)
            if self._ctx.attempt < policy.attempts and not skips_retries:
                self._override_policy(replace(policy, order="agent"))
                if self._agent._remembers_later:  # noqa: SLF001 - of this module
                    attempt = _FailedAttempt(self._message_id, self.transcript, self._remember, self._writer.streams)
                    vars(self._agent)[_FURTHEST] = attempt
                return
            policy = policy.then
        # The remaining policy stops the agent, which holds later messages anyway.
        if isinstance(policy, DeadLetter):
            await self._commit_before_dead_letter(error)

    async def _commit_before_dead_letter(self, error: Exception) -> None:
        ctx = self._ctx
        self._save_for_retry(self._message_id, self.transcript, describe(error), _first_other_effect(self._agent, ctx))
        await self._close(self.transcript)
        # A replay would find a failed tool in doubt, and block the conversation. So that case gets no retry point.
        has_tool_failed = isinstance(error, Rejected) and "tool" in vars(error)
        if ctx.host.turn is not None and not has_tool_failed:
            ctx.host.turn.dead_letter_error = error  # makes the commit save a retry point
        await ctx.commit()
        self._override_policy(DeadLetter())  # the commit has reset the message's attempt count

    def _override_policy(self, policy: Retry | DeadLetter) -> None:
        """Shadow the class's failure policy until the next exchange. This is not state, so it outlasts the rollback."""
        vars(self._agent)["failure"] = policy

    def _save_for_retry(self, message_id: str, transcript: Transcript, reason: str, other_effect: str) -> None:
        """Keep what a late retry of a message must not repeat, including the work of its earlier retries."""
        agent = self._agent
        earlier = agent.failed_messages.get(message_id, _Failed([])).calls
        calls = finished_calls(transcript, StoredLines(agent).settled())
        new_calls = [call for call in calls if call not in earlier]
        agent.failed_messages[message_id] = _Failed([*earlier, *new_calls], reason, other_effect)

    async def _close(self, transcript: Transcript, *, stopped: bool = False) -> None:
        """Bring both the framework's memory and the stored lines to the end of an unfinished reply."""
        if not (stopped and self._writer.streams):
            transcript.withdraw()
        lines = transcript.lines(closed=True)
        if stopped or transcript.led_to_something:
            await self._remember(transcript.closed())
            self._writer.append_interrupted(transcript, lines, stopped=stopped)
        else:
            # The message may be what the model has refused. If it stayed, all later ones would be refused too.
            await self._remember(None)
            self._writer.discard(lines)
        self._agent.unfinished = None


class _LineWriter:
    """Writes lines to the state. Followers see only committed state, so it also copies them to the turn's live view."""

    def __init__(self, agent: Conversation, ctx: Context) -> None:
        self._agent = agent
        self._ctx = ctx

    def _live_view(self) -> RunningExchange | None:
        return getattr(_turn_context(self._ctx), "transcript", None)

    @property
    def streams(self) -> bool:
        """Whether the running exchange shows text before its run has accepted it."""
        live = self._live_view()
        return self._agent.__cleancut_adapter__.streams if live is None else live.streams

    def hold_text(self) -> None:
        """Turn `streams` off."""
        if (live := self._live_view()) is not None:
            live.streams = False

    def publish(self, transcript: Transcript, said: Say | None) -> None:
        """Give the transcript its ids, and show it to followers."""
        ctx = self._ctx
        # The number of lines distinguishes several exchanges of one message.
        transcript.key = transcript.key or item_id(ctx.message_id.hex(), len(self._agent.lines))
        transcript.input = ctx.origin
        transcript.top = True
        live = StoredLines(self._agent).view_of(transcript)
        if ctx.origin.startswith(CHAT_PREFIX):
            self._save_attachments(item_id(transcript.key, "user", 1), said, live)
        _turn_context(ctx).transcript = live
        wake_followers()

    def _save_attachments(self, line_id: str, said: Say | None, live: RunningExchange) -> None:
        """A page needs the files again, to show them after a reload and to regenerate the reply."""
        details = self._agent.line_details
        if said is not None:
            files = tuple(part for part in said.parts if isinstance(part, Attachment))
            if files:
                details[line_id] = LineDetails(said.text, files)
        if line_id in details:
            live.details[line_id] = details[line_id]

    def save_details(self, transcript: Transcript, *, closed: bool = False) -> None:
        """Store what the transcript's lines leave out, such as reasoning and typed results."""
        described: dict[str, LineDetails] = {}
        lines = transcript.describe(described, closed=closed)
        stored = self._agent.line_details
        # An answer's reasoning is stored with the line before it, and must follow if the answer is withdrawn.
        # So must the typed form of a withheld result.
        for line in lines:
            if line.id not in described and line.id in stored:
                described[line.id] = replace(stored[line.id], reasoning="", result=None, is_verbatim=False)
        first = transcript.entries[0] if transcript.entries else None
        if transcript.earlier and isinstance(first, Answer) and (line_id := StoredLines(self._agent).last_id()):
            before = stored.get(line_id, LineDetails())
            if before.reasoning != first.reasoning:
                described[line_id] = replace(before, reasoning=first.reasoning)
        live = self._live_view()
        for line_id, details in described.items():
            # The transcript does not know of attachments.
            earlier = stored.get(line_id, LineDetails())
            merged = replace(details, text=earlier.text, files=earlier.files)
            stored[line_id] = merged
            if live is not None:
                live.details[line_id] = merged

    def append(self, lines: list[Line]) -> None:
        """Store lines that have left the open transcript."""
        StoredLines(self._agent).append(lines)
        live = self._live_view()
        if not self.streams:
            for line in (line for line in lines if line.role == "assistant"):
                details = self._update(line, unchecked=True)
                if live is not None:
                    live.details[line.id] = details
        if live is not None:
            live.written += lines

    def accept_last_text(self) -> None:
        """The run has returned, so its last text is its answer, unless a tool's result follows it."""
        if self.streams:
            return
        lines = [line for line in StoredLines(self._agent).last_exchange(self._ctx.origin) if line.role != "call"]
        if lines and lines[-1].role == "assistant":
            self._update(lines[-1], unchecked=False)

    def hold_output_calls(self, tools: set[str]) -> None:
        """Mark the calls in which the model has written a typed answer, since a hook may have rewritten that."""
        if self.streams or not tools:
            return
        for line in StoredLines(self._agent).last_exchange(self._ctx.origin):
            if line.role == "call" and line.tool in tools:
                self._update(line, unchecked=True)

    def set_answer(self, answer: str) -> None:
        """Make this the finished exchange's answer. Followers see the change with the commit."""
        lines = StoredLines(self._agent).last_exchange(self._ctx.origin)
        if not lines or (self.streams and lines[-1].role == "assistant"):
            return
        for line in lines:
            if line.role == "call" and repeats_arguments(answer, line.text):
                self._update(line, unchecked=False)
        last_text = next((line for line in reversed(lines) if line.role == "assistant"), None)
        if last_text is not None and not self.streams:
            self._update(last_text, unchecked=last_text.text != answer)
        if last_text is None or last_text.text != answer:
            self._update(lines[-1], answer=answer)

    def _update(self, line: Line, **changes: object) -> LineDetails:
        stored = self._agent.line_details
        details: LineDetails = replace(stored.get(line.id, LineDetails()), **changes)
        if details == LineDetails():
            stored.pop(line.id, None)
        else:
            stored[line.id] = details
        return details

    def append_last(self, lines: list[Line]) -> None:
        """Store the rest of a transcript. Followers stop reading it, or they would see these lines twice."""
        self.append(lines)
        if (live := self._live_view()) is not None:
            live.transcript = None

    def append_interrupted(self, transcript: Transcript, lines: list[Line], *, stopped: bool) -> None:
        """Store the lines of a closed transcript, and mark on the last one why the reply ends there."""
        if (self._live_view() or StoredLines(self._agent).view_of(transcript)).holds_results:
            transcript.hide_unread_results()
        self.save_details(transcript, closed=True)
        self.append_last(lines)
        last_id = StoredLines(self._agent).last_id() if lines or transcript.earlier else ""
        if not last_id:
            return
        stored = self._agent.line_details
        details = stored.get(last_id, LineDetails())
        stored[last_id] = replace(details, ending="stopped" if stopped else "failed")

    def discard(self, lines: list[Line]) -> None:
        """End a transcript without storing its lines."""
        self.append_last([])
        for line in lines:
            self._agent.line_details.pop(line.id, None)


def _progress_of(transcript: Transcript) -> tuple[int, int]:
    """How many tool calls a run has started, and how many of them have finished."""
    started = transcript.done()
    return len(started), sum(call.result is not None for call in started)


def _first_other_effect(agent: Conversation, ctx: Context) -> str:
    """The running message's `_Unfinished.other_effect`. A commit drops the turn's records, so it is carried along."""
    unfinished: _Unfinished | None = agent.unfinished
    if unfinished and unfinished.other_effect:
        return unfinished.other_effect
    return effect_outside_tools(_turn_context(ctx))


def _turn_context(ctx: Context) -> Context:
    """The turn's own context. A handler may have been given a wrapper."""
    context = TURN_CONTEXT.get()
    return top_of(context) if isinstance(context, Context) else ctx
