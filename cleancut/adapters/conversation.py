"""The base class of conversation agents. It stores the transcript, and closes it if a turn fails or is cancelled.

Closing gives every open tool call a result, so that the model can continue (`cleancut.adapters.transcript`).
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from cleancut.adapters.messages import History, Line, Say
from cleancut.adapters.transcript import Answer, Transcript, writing_into
from participant import Agent, Context, DeadLetter, Rejected, Retry, handler, value
from participant.agents.steps.errors import decode_error, encode_error
from participant.agents.steps.rules import Parking
from protocol.errors import FencedError, NoHost

Remember: TypeAlias = Callable[[list[Answer] | None], Awaitable[None]]
"""Updates the framework's memory from `Transcript.closed`. With None, it must drop the message."""


class _Unfinished(Struct):
    """A message whose handler has committed but not finished."""

    message: str
    transcript: Transcript | None = None
    """None once the transcript is closed."""
    rejection: bytes = b""


class Conversation(Agent, sleeps_while_waiting=True):
    """Subclass this, and run the framework inside `exchange`. It handles `History`."""

    __cleancut_retry_points__ = True

    lines = value(list[Line], default=[])
    """The append-only transcript. A subclass may declare it as ``keyed(int, Line)``."""
    unfinished = value(_Unfinished | None, default=None)
    failure_of_tool = value(list[str], default=[])
    """A rejection as older releases stored it: the message id, the tool, and the text."""

    @handler(read_only=True)
    def on_history(self, ctx: Context, history: History) -> list[Line]:
        """The conversation so far."""
        stored: Any = self.lines
        lines = stored if isinstance(stored, list) else [stored[index] for index in range(len(stored))]
        rest = self.unfinished and self.unfinished.transcript
        return [*lines, *(rest.lines() if rest else ())]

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
        if unfinished and unfinished.message == message and unfinished.transcript:
            transcript = copy.deepcopy(unfinished.transcript)
        else:
            if unfinished and unfinished.transcript:
                await self._close(unfinished.transcript, remember)
            self.unfinished = None
            transcript = Transcript()
            if said is not None:
                transcript.said(said)
        try:
            with writing_into(transcript):
                yield transcript
        except asyncio.CancelledError:
            if ctx.cancelled:
                await self._close(transcript, remember, stopped=True)
                await ctx.commit()
            raise
        except Rejected as rejection:
            if transcript.led_to_something or ctx.committed:
                await self._close(transcript, remember)
                self.unfinished = _Unfinished(message, rejection=encode_error(rejection))
                await ctx.commit()
            raise
        except (Parking, FencedError, NoHost):
            raise
        except Exception:
            kept = self.unfinished and self.unfinished.transcript
            if transcript.done() != (kept.done() if kept else []):
                await self._protect_uncommitted_calls(ctx, transcript, remember)
            raise
        self._add(transcript.lines())
        self.unfinished = None

    def keep(self, ctx: Context, written: Transcript) -> None:
        """Put the open transcript into the state. Call it before each commit inside `exchange`."""
        self._add(written.take_settled())
        self.unfinished = _Unfinished(ctx.message_id.hex(), copy.deepcopy(written))

    async def _protect_uncommitted_calls(self, ctx: Context, transcript: Transcript, remember: Remember) -> None:
        """Handle a failure after uncommitted tool calls. The model must not see another message without those calls."""
        policy = self.failure
        if isinstance(policy, Retry) and ctx.attempt < policy.attempts:
            vars(self)["failure"] = replace(policy, order="agent")
        elif isinstance(policy.then if isinstance(policy, Retry) else policy, DeadLetter):
            await self._close(transcript, remember)
            await ctx.commit()
            vars(self)["failure"] = DeadLetter()  # the commit has reset the message's attempt count

    async def _close(self, transcript: Transcript, remember: Remember, *, stopped: bool = False) -> None:
        keep_message = stopped or transcript.led_to_something
        answers = transcript.closed()
        lines = transcript.lines(closed=True)
        await remember(answers if keep_message else None)
        self._add(lines if keep_message else [])
        self.unfinished = None

    def _add(self, new: list[Line]) -> None:
        lines: Any = self.lines
        if isinstance(lines, list):
            lines.extend(new)
        else:
            lines.update(dict(enumerate(new, len(lines))))
